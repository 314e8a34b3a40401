"""The pool reuses memory, never hands it out twice, and keeps no more than has been in use."""

import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.multiprocessing.reductions import StorageWeakRef

from lightning_slowmo import Engine, Workers, together
from lightning_slowmo.runtime.vector_pool import VectorPool, Workspace

FLOATS = torch.float32, torch.device("cpu")


@settings(derandomize=True, deadline=None, max_examples=50)
@given(st.lists(st.integers(-20, 20), max_size=30))
def test_vectors_in_use_keep_their_values_and_bound_the_number_that_are_kept(actions):
    """A positive action takes a vector of that length, and any other recycles one."""
    pool, in_use, storages, most = VectorPool(), [], set(), 0
    for label, action in enumerate(actions):
        if action > 0:
            in_use.append((pool.take(action, *FLOATS).fill_(label), [label] * action))
            storages.add(StorageWeakRef(in_use[-1][0].untyped_storage()))
        elif in_use:
            pool.recycle(in_use.pop(action % len(in_use))[0])
        most = max(most, len(in_use))
        assert all(x.tolist() == values for x, values in in_use)
        assert sum(not storage.expired() for storage in storages) == most
    pool.release()
    assert sum(not storage.expired() for storage in storages) == len(in_use)


def test_a_part_returns_its_whole_vector_which_training_may_change_after_a_validation():
    pool = VectorPool()
    with torch.inference_mode():
        pool.recycle(whole := pool.take(8, *FLOATS))
        pool.recycle(pool.take(2, *FLOATS))
    assert pool.take(8, torch.float64, whole.device).dtype == torch.float64
    assert pool.take(8, *FLOATS).zero_().data_ptr() == whole.data_ptr()


def test_lean_allocates_no_vector_once_each_fragment_has_been_synced_a_few_times(monkeypatch):
    taken, take = [], Workspace.take
    monkeypatch.setattr(Workspace, "take", lambda *arguments: taken.append(take(*arguments)) or taken[-1])

    def train(workers):
        model = torch.nn.Sequential(torch.nn.Linear(40, 30), torch.nn.Linear(30, 50), torch.nn.Linear(50, 20))
        optimizer = torch.optim.AdamW(model.parameters())
        engine = Engine("lean", [optimizer], workers, model)
        for _ in range(48):
            model(torch.ones(2, 40)).square().mean().backward()
            engine.after_backward()
            optimizer.step()
            engine.after_step()

    together(Workers.simulated(2), train)
    addresses = [x.untyped_storage().data_ptr() for x in taken]  # all are alive, so none is reused by chance
    half = len(addresses) // 2
    assert set(addresses[half:]) < set(addresses[:half])
