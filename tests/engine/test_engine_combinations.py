"""Workers agree after every outer step, whatever happens while an all-reduce is in flight.

``python -m tests.engine.test_engine_combinations --seed 1 --count 2000`` checks more draws than pytest does.
"""

import argparse
import logging
import sys
import warnings
from dataclasses import replace

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from tqdm import tqdm

from lightning_slowmo import Workers
from lightning_slowmo.communication.equal_tensors import DivergenceWarning
from lightning_slowmo.runtime.base import RECENT_STEPS
from tests import harness
from tests.engine.combinations import (
    SETTLED,
    STALLED,
    STEPS,
    STILL,
    Files,
    differences,
    disagreements,
    draw,
    draw_for_shards,
    run,
    train,
)
from tests.on_workers import timeout


def moves_without_gradient(case, history):
    """Yield the parameters that have moved although they have had no gradient, ever or since they left the syncs."""
    frozen_at = dict.fromkeys(case.frozen, -SETTLED)
    for step in range(1, STEPS):
        for event in (event for event in case.events if event.step == step - 1):
            if event.action == "unfreeze":
                frozen_at.pop(event.layer, None)
            elif event.action == "freeze" or (event.action == "overwrite" and event.layer in frozen_at):
                frozen_at[event.layer] = step
        for name, value in history.parameters[step].items():
            settled_at = frozen_at.get(name.partition(".")[0], STEPS) + SETTLED
            may_stay = RECENT_STEPS * (name in history.synced[step - 1])  # no period here is longer
            still = name in STILL or step > settled_at + may_stay
            if still and (value - history.parameters[step - 1][name]).abs().max() > 1e-6:  # the mean of three rounds
                yield f"moved without a gradient: {name} in step {step - 1}"


def findings(seed):
    """Return the first finding of each kind in a draw. Half of the draws are repeated, and half are resumed."""
    case, files = draw(seed), Files()
    stalls = seed if case.algorithm in STALLED else None
    # No validation, new memory, the default dtype, the checkpoint's moment or a stall may change a run.
    events = tuple(event for event in case.events if event.action not in ("validate", "assign"))
    repeated = replace(case, events=events, default_dtype=torch.float32, checkpoint=STEPS)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        histories = run(case, files)
        kinds = [
            disagreements(case, histories),
            moves_without_gradient(case, histories[0]),
            differences("the resumed run", histories, run(case, files, resume=True, stalls=stalls))
            if seed % 4 >= 2
            else differences("the repeated run", histories, run(repeated, Files(), stalls=stalls)),
            (str(w.message) for w in caught if w.category is DivergenceWarning or "esuming" in str(w.message)),
        ]
    return [finding for kind in kinds if (finding := next(kind, None))]


SEEDS = 0, 2, 3, 4, 6, 9, 10, 16, 18, 19, 22, 26, 28, 30, 34, 37, 38, 40, 41, 77, 105, 188, 339, 688
"""Draws of different algorithms, which together have every kind of event."""


@pytest.mark.parametrize("seed", SEEDS)
def test_workers_agree_and_runs_repeat_in_a_random_combination(seed):
    assert not findings(seed), draw(seed)


def findings_of_a_shard(rank, seeds):
    mesh, found = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "shard"))["shard"], []
    logging.disable(logging.INFO)
    warnings.simplefilter("error", DivergenceWarning)
    for seed in tqdm(seeds, unit="sharded draw", disable=bool(rank) or None):
        case, files, workers = draw_for_shards(seed), Files(), Workers.from_world(timeout(), per_node=2)
        history, resumed = (train(workers, case, files, resume, mesh) for resume in (False, True))
        histories = workers.gather_objects(history)
        kinds = [
            disagreements(case, histories[rank % 2 :: 2]),
            differences("the resumed run", [history], [resumed]),
            (text for text in differences("the replica", [history], [histories[rank ^ 1]]) if " first." in text),
        ]
        found += [f"seed {seed}, sharded {case.algorithm}: {text}" for kind in kinds if (text := next(kind, None))]
        workers.close()
    return found


def sharded_findings(seeds):
    """Return the findings of draws on two workers of two shards, which need real processes."""
    return sorted(set().union(*harness.run(4, findings_of_a_shard, seeds, limit=60 + 10 * len(seeds))))


@pytest.mark.processes
def test_sharded_workers_and_their_replicas_agree_in_random_combinations():
    first_seeds = {draw_for_shards(seed).algorithm: seed for seed in reversed(range(200))}
    assert not sharded_findings([first_seeds[name] for name in ("lean, stochastic", "qprsgd, ring")])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--count", type=int, default=2000, help="the number of draws")
    parser.add_argument("--sharded", type=int, default=40, help="the number of further draws with sharded workers")
    arguments, failed = parser.parse_args(), 0
    for seed in tqdm(range(arguments.seed, arguments.seed + arguments.count), unit="draw", disable=None):
        try:
            found = findings(seed)
        except Exception as error:
            found = [f"{type(error).__name__}: {error}"]
        if found:
            failed += 1
            tqdm.write(f"seed {seed}, {draw(seed).algorithm}: {'; '.join(found)}")
    print(f"{failed} of {arguments.count} draws have a finding")
    seeds = range(arguments.seed, arguments.seed + arguments.sharded)
    found = sharded_findings(seeds)
    print(*found, f"{len(found)} findings in {len(seeds)} sharded draws", sep="\n")
    sys.exit(bool(failed or found))


if __name__ == "__main__":
    main()
