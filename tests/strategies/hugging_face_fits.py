"""A small model and a quiet Trainer of transformers."""

from importlib.util import find_spec

import pytest
import torch

needs_transformers = pytest.mark.skipif(
    not find_spec("transformers"), reason="transformers is not installed: make setup"
)


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(64, 64)

    def forward(self, x, labels):
        return {"loss": (self.layer(x) - labels).square().mean()}


def trainer_of(model, folder, *callbacks, kind=None, max_steps=4, **options):
    import transformers

    values = torch.randn(64, 2, 64, generator=torch.Generator().manual_seed(0))
    rows = [{"x": x, "labels": labels} for x, labels in values]
    arguments = transformers.TrainingArguments(
        str(folder), max_steps=max_steps, learning_rate=1e-2, use_cpu=True, disable_tqdm=True, report_to="none",
        save_strategy="no", ddp_find_unused_parameters=False, **options,
    )  # fmt: skip
    return (kind or transformers.Trainer)(
        model, arguments, train_dataset=rows, eval_dataset=rows, callbacks=[*callbacks]
    )
