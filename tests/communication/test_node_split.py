"""A node of several processes sends one copy of each message, and gets the results of a single process."""

from dataclasses import replace

import pytest
import torch.distributed as dist

from lightning_slowmo import Workers
from tests.algorithms.presets import training
from tests.algorithms.training import CHANGING
from tests.harness import run
from tests.on_workers import simulate, timeout

NAMES = [
    "lean",
    "slowmo",
    "local_sgd",
    "osgp",
    "qprsgd",
    "sparse_loco",
    "sparq_sgd",
    "apmsqueeze",
    "sketched_sgd",
    "sensed_sgd",
]


def train(workers, name):
    """Return the trajectory, the final parameters and the payload of a run."""
    run = training(workers, name, replace(CHANGING, rates=CHANGING.rates[:12]))
    rows = run.trajectory()
    run.engine.finish()
    return rows.tolist(), run.values().tolist(), run.engine.total.payload_bytes


def train_in_nodes(rank):
    """Train two nodes of three processes, and add up what this process hands to the groups between the nodes."""
    workers, results = Workers.from_world(timeout(), per_node=3), {}
    all_reduce, handed = dist.all_reduce, []
    dist.all_reduce = lambda x, **options: handed.append(x.numel()) or all_reduce(x, **options)
    for name in NAMES:
        handed.clear()
        results[name] = *train(workers, name), sum(handed)
    return workers.rank, results


@pytest.fixture(scope="module")
def nodes():
    return run(6, train_in_nodes)


@pytest.mark.processes
@pytest.mark.parametrize("name", NAMES)
def test_a_node_gets_the_bits_of_a_single_process(nodes, name):
    alone = simulate(2, lambda workers: train(workers, name), largest=2**22)
    for worker, results in nodes:
        assert results[name][:2] == alone[worker][:2]


@pytest.mark.processes
@pytest.mark.parametrize("name", ["slowmo", "local_sgd"])
def test_each_process_sends_its_part_and_reports_the_bytes_of_the_node(nodes, name):
    syncs, parts = 3, 7  # the model has 20 elements, padded to thirds
    for _, results in nodes:
        *_, payload, handed = results[name]
        assert handed == syncs * parts
        assert payload == 3 * handed * 8
