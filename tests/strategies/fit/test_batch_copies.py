"""A copy of a batch has its own containers and tensors, shares the rest, and is no larger."""

from collections import UserDict, namedtuple
from dataclasses import dataclass
from threading import Lock
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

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


@dataclass(frozen=True, slots=True)
class Frozen:
    data: object
    other: object


class Graph:
    """Keeps its tensors in an inner object, as PyG's batches do."""

    def __init__(self, data, other):
        self.store = SimpleNamespace(data=data, other=other)

    def __getattr__(self, name):
        return getattr(vars(self).get("store"), name)

    def to(self, device):
        return self


def fields(batch):
    return (batch["data"], batch["other"]) if isinstance(batch, dict | UserDict) else (batch.data, batch.other)


@pytest.mark.parametrize("kind", [dict, UserDict, namedtuple("Pair", "data other"), SimpleNamespace, Frozen, Graph])
def test_containers_and_tensors_are_copied_and_all_else_is_shared(kind):
    others = [{}.keys(), Lock(), iter([1]), range(3), torch.nn.Linear(1, 1), TensorDataset(torch.ones(2)), torch]
    batch = kind(data=[torch.ones(2), np.ones(2)], other=[*others])
    copy = copy_of(batch)
    data, other = fields(batch)
    for values in data:
        values *= 0
    other.clear()
    data, other = fields(copy)
    assert type(copy) is kind
    assert [values.tolist() for values in data] == [[1, 1]] * 2
    assert [*map(id, other)] == [*map(id, others)]


@pytest.mark.parametrize("kind", [UserDict, Frozen, Graph])
def test_an_object_that_holds_only_such_a_container_is_copied(kind):
    batch = SimpleNamespace(inputs=kind(data=torch.ones(2), other=None))
    copy = copy_of(batch)
    fields(batch.inputs)[0].zero_()
    assert fields(copy.inputs)[0].tolist() == [1, 1]
