"""The random states in a checkpoint, with the generator of a user's own data module."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from recipes.training.resume import random_states, restore


@pytest.mark.parametrize("kind", [np.random.PCG64, np.random.MT19937, np.random.Philox, np.random.SFC64])
def test_any_numpy_generator_continues_after_loading_with_weights_only(kind, tmp_path):
    generator = np.random.Generator(kind(1))
    strategy = SimpleNamespace(root_device=torch.device("cpu"))
    trainer = SimpleNamespace(datamodule=SimpleNamespace(generator=generator), strategy=strategy)
    generator.random(3)
    torch.save(random_states(trainer), tmp_path / "states.pt")
    expected = generator.random(5).tolist()
    restore(trainer, torch.load(tmp_path / "states.pt", weights_only=True))
    assert generator.random(5).tolist() == expected
