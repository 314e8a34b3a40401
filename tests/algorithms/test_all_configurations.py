"""Configurations: values that are checked, compared, pickled and printed."""

import math
import pickle
import re
from dataclasses import FrozenInstanceError, replace

import pytest
import torch

from lightning_slowmo import BMUF, AllReduce, DiLoCo, Engine, Gossip, IsoLoCo, LocalSGD, SlowMo, Workers

pytestmark = pytest.mark.core

NO_PERIOD = [0, -1, 1.5, 2.0, True, "12", None]
NO_MOMENTUM = [-0.1, 1, 1.0, math.nan, math.inf, "0.5", True]
NO_RATE = [0, -0.1, -math.inf, math.inf, math.nan, "1", True, None]

BAD = [
    *[(kind, "sync_every", value) for kind in (LocalSGD, SlowMo, BMUF, DiLoCo, IsoLoCo) for value in NO_PERIOD],
    *[(SlowMo, "slow_momentum", value) for value in NO_MOMENTUM],
    *[(BMUF, "block_momentum", value) for value in NO_MOMENTUM],
    *[(kind, "outer_momentum", value) for kind in (DiLoCo, IsoLoCo) for value in NO_MOMENTUM],
    *[(SlowMo, "slow_lr", value) for value in NO_RATE],
    *[(BMUF, "block_lr", value) for value in NO_RATE],
    *[(kind, "outer_lr", value) for kind in (DiLoCo, IsoLoCo) for value in NO_RATE],
    *[(BMUF, "warmup_steps", value) for value in (-1, 0.5, True)],
    *[(kind, "inner_buffers", value) for kind in (SlowMo, BMUF) for value in ("keep", "", None)],
    (DiLoCo, "outer_optimizer", 0.1),
    (IsoLoCo, "compressor", "qsgd"),
    *[
        (SlowMo, "base", value)
        for value in (SlowMo(), SlowMo(Gossip(), sync_every=4), DiLoCo(), BMUF(), Gossip, "slowmo_sgp", 12, True)
    ],
]

GOOD = [
    LocalSGD(),
    LocalSGD(1),
    SlowMo(),
    SlowMo(LocalSGD(3), sync_every=12, slow_momentum=0, slow_lr=1, inner_buffers="average", average=False),
    SlowMo(AllReduce()),
    BMUF(block_momentum=0.9, nesterov=True, warmup_steps=500),
    DiLoCo(),
    IsoLoCo(),
    AllReduce(),
]


@pytest.mark.parametrize(("kind", "field", "value"), BAD, ids=lambda part: getattr(part, "__name__", str(part)))
def test_bad_values_are_refused_by_name_and_value(kind, field, value):
    with pytest.raises(ValueError, match=rf"^{field} must .*got {re.escape(repr(value))}"):
        kind(**{field: value})


@pytest.mark.parametrize("algorithm", GOOD, ids=repr)
def test_configurations_are_immutable_and_compare_by_value(algorithm):
    twin = pickle.loads(pickle.dumps(algorithm))
    assert twin == algorithm
    assert hash(twin) == hash(algorithm)
    assert repr(twin) == repr(algorithm)  # what the workers compare
    assert [other for other in GOOD if other == algorithm] == [algorithm]
    with pytest.raises(FrozenInstanceError):
        algorithm.sync_every = 3


def test_a_copy_with_another_period_has_local_steps_of_that_period():
    assert replace(SlowMo(), sync_every=24) == SlowMo(sync_every=24)
    assert replace(pickle.loads(pickle.dumps(SlowMo())), sync_every=24) == SlowMo(sync_every=24)
    assert replace(SlowMo(LocalSGD(12)), sync_every=24).base == LocalSGD(12)


def test_slowmos_default_base_has_its_own_period():
    assert SlowMo(sync_every=48).base == LocalSGD(48)
    assert SlowMo(sync_every=48) == SlowMo(LocalSGD(48), sync_every=48)
    assert SlowMo(sync_every=48) != SlowMo(LocalSGD(12), sync_every=48)


@pytest.mark.parametrize(("option", "value"), [("on_nonfinite", "ignore"), ("offload_slow_state", "disk")])
def test_options_of_the_engine_are_checked(option, value):
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(3))], lr=0.1)
    with pytest.raises(ValueError, match=f"{option} must be .*, got '{value}'"):
        Engine(SlowMo(), [optimizer], Workers(), **{option: value})


def test_a_profile_shows_the_syncs():
    parameter = torch.nn.Parameter(torch.ones(3))
    optimizer = torch.optim.SGD([parameter], lr=0.1)
    engine = Engine(SlowMo(sync_every=2), [optimizer], Workers())
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        for _ in range(4):
            parameter.grad = torch.ones(3)
            engine.after_backward()
            optimizer.step()
            engine.after_step()
    assert {event.key: event.count for event in profile.key_averages()}["slowmo::sync"] == 2
