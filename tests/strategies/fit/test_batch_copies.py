"""A copy of a batch shares nothing with it, and is no larger."""

from types import SimpleNamespace

import torch

from lightning_slowmo.strategies.fit.batch_copies import copy_of


def test_a_copy_has_only_the_elements_of_a_view_and_no_history():
    rows = torch.arange(1000.0)[:4]
    rows.source = ["train"]
    batch = SimpleNamespace(inputs=rows, labels=rows, encoded=2 * torch.ones(2, requires_grad=True))
    copy = copy_of(batch)
    rows.zero_()
    assert copy.inputs is copy.labels
    assert (copy.inputs.tolist(), copy.inputs.source) == ([0, 1, 2, 3], ["train"])
    assert copy.inputs.untyped_storage().nbytes() == rows.nbytes
    assert (copy.encoded.is_leaf, copy.encoded.requires_grad) == (True, True)
