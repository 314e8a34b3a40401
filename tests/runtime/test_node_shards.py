"""The processes of a node divide an outer loop's parameters, and still train one model."""

import warnings
from dataclasses import replace
from functools import partial
from io import BytesIO

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

from lightning_slowmo import Engine, Lean, SlowMo, Uniform, Workers
from lightning_slowmo.checkpoints import checkpoint as checkpoints
from lightning_slowmo.communication.equal_tensors import DivergenceWarning
from tests.engine import combinations
from tests.engine.combinations import Files, differences, disagreements, draw, normal
from tests.harness import run
from tests.on_workers import simulate, timeout

pytestmark = pytest.mark.processes

EXACT = ["slowmo", "slowmo, streamed", "bmuf", "iso_loco, uncompressed"]
QUANTIZED = [
    "lean",
    "lean, long overlap",
    "lean, outer momentum",
    "lean, post-local",
    "diloco, streamed and compressed",
]
CASES = [
    replace(draw(seed), algorithm=name, workers=2, gpu=False, default_dtype=torch.float32)
    for seed, name in enumerate(EXACT + QUANTIZED)
]
CASES = [replace(case, events=tuple(event._replace(rank=None) for event in case.events)) for case in CASES]
SHAPES = (40, 24), (24, 24), (24,), (16, 24), (16,)
OWNERS = 0, 1, 0, 1, 1


def train(workers, algorithm, optimizers_of=lambda parameters: [parameters], files=None, resume=False, rank=0):
    """Take 20 steps with noisy gradients, or the last 9 of them after a resume, and return the engine."""
    model = nn.ParameterList(normal(*shape, seed=seed) for seed, shape in enumerate(SHAPES))
    optimizers = [torch.optim.SGD(own, 0.1, 0.9) for own in optimizers_of([*model])]
    engine = Engine(algorithm, optimizers, workers, model, shard_syncs=True)
    if resume:
        model.load_state_dict((checkpoint := files.load_checkpoint("main"))["model"])
        checkpoints.load(engine, checkpoint, rank, "memory://", files, optimizers)
    for step in range(11 * resume, 20):
        if step == 11 and files is not None and not resume:
            with engine.consensus():
                checkpoints.save(
                    engine, checkpoint := {"model": model.state_dict()}, "memory://", 0, files, lambda: None
                )
                files.save_checkpoint(checkpoint, "main")
        for p in model:
            p.grad = p.detach() + normal(*p.shape, seed=100 * step + workers.rank)
        for index, optimizer in enumerate(optimizers):
            engine.after_backward(index=index)
            optimizer.step()
            engine.after_step(index)
    return engine


def values(engine):
    return torch.cat([p.detach().flatten() for p in engine.module.parameters()]).tolist()


def anchors(state):
    return {name: entries["anchor"].tolist() for name, entries in state["units"][0]["state"].items()}


def combination(workers, case):
    """Train a combination, resume it from rank 0's checkpoint, and return both histories and the warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        history = combinations.train(workers, case, files := Files(), resume=False)
        files["main"] = workers.gather_objects(files.get("main"))[0]
        resumed = combinations.train(workers, case, files, resume=True)
    problems = [str(w.message) for w in caught if w.category is DivergenceWarning or "esuming" in str(w.message)]
    return history, resumed, problems


def resume_in(workers, files, rank=0):
    """Return the warnings of a resume, and this process's parameters after it has trained on."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        engine = train(workers, Lean(4), files=files, resume=True, rank=rank)
    return [str(w.message) for w in caught], values(engine), anchors(engine.shared_state())


def train_in_nodes(rank):
    workers, results = Workers.from_world(timeout(), per_node=2), {}
    results["combinations"] = Files()
    results["combinations"].save_checkpoint([combination(workers, case) for case in CASES], "all")

    all_reduce, handed = dist.all_reduce, []
    dist.all_reduce = lambda x, **options: handed.append(x.nbytes) or all_reduce(x, **options)
    engine = train(workers, SlowMo(sync_every=4))
    dist.all_reduce = all_reduce
    state = engine.runtimes[0].state
    results["kept"] = [(state[p]["anchor"].numel(), "outer" in state[p]) for p in engine.module.parameters()]
    results["gathered"] = anchors(engine.shared_state())
    engine.finish()
    results["bytes"] = sum(handed), engine.total.payload_bytes

    engine = train(workers, Lean(4), files=(in_nodes := Files()))
    results["lean"] = values(engine)
    engine.finish()
    single = Workers.from_world(timeout())
    train(single, Lean(4), files=(alone := Files())).finish()
    results["into nodes"], results["out of nodes"] = resume_in(workers, alone), resume_in(single, in_nodes)
    local, main = alone.load_checkpoint(checkpoints.worker_file("memory://", 0)), alone.load_checkpoint("main")
    del local["worker"], main["slowmo"]["processes_per_worker"]  # which format 3 did not have
    main["slowmo"]["format"] = 3
    alone.save_checkpoint(main, "main")
    for other, content in enumerate(single.gather_objects(local)):
        alone.save_checkpoint(content, f"memory://.slowmo/rank{other}.ckpt")
    results["into nodes, from an older file"] = resume_in(workers, alone, rank)

    engine = train(workers, SlowMo(sync_every=4))
    engine.finish()
    workers.close()
    results["after closing"] = anchors(engine.shared_state())
    return results


@pytest.fixture(scope="module")
def processes():
    return run(4, train_in_nodes, limit=240)


@pytest.fixture(scope="module")
def trained(processes):
    return [torch.load(BytesIO(results["combinations"]["all"]), weights_only=False) for results in processes]


@pytest.mark.parametrize("index", range(len(CASES)), ids=[case.algorithm for case in CASES])
def test_nodes_agree_and_resume_exactly_in_a_random_combination(trained, index):
    case, (histories, resumed, problems) = CASES[index], zip(*(rank[index] for rank in trained), strict=True)
    assert not any(problems)
    assert not [*differences("the node's other process", histories[::2], histories[1::2])]
    assert not [*disagreements(case, histories[::2]), *disagreements(case, histories[1::2])]
    assert not [*differences("the resumed run", histories, resumed)]
    if case.algorithm in EXACT:
        assert not [*differences("a node of one process", histories[::2], combinations.run(case, Files()))]


def test_lean_syncs_each_shard_as_a_single_process_would_sync_that_optimizer(processes):
    def shards(parameters):
        return [[p for p, owner in zip(parameters, OWNERS, strict=True) if owner == rank] for rank in (0, 1)]

    expected = simulate(2, lambda workers: values(train(workers, Lean(4), shards)), largest=2**22)
    assert [results["lean"] for results in processes] == [expected[0], expected[0], expected[1], expected[1]]


def test_each_process_keeps_the_slow_state_of_its_own_parameters_only(processes):
    for rank, results in enumerate(processes):
        owned = [owner == rank % 2 for owner in OWNERS]
        assert results["kept"] == [(np.prod(shape) * own, own) for shape, own in zip(SHAPES, owned, strict=True)]


def test_the_shared_state_is_whole_and_stays_so_on_rank_0_after_the_process_groups_are_closed(processes):
    slowmo = partial(train, algorithm=SlowMo(sync_every=4))
    expected = simulate(2, lambda workers: anchors(slowmo(workers).shared_state()))[0]
    for results in processes:
        assert results["gathered"] == expected
    assert [results["after closing"] == expected for results in processes] == [True, False, False, False]


def test_each_process_reports_the_bytes_of_its_node_although_the_shards_differ_in_size(processes):
    (first, reported), (second, also_reported) = (results["bytes"] for results in processes[:2])
    assert first != second
    assert reported == also_reported == first + second == 5 * 4 * sum(map(np.prod, SHAPES))


@pytest.mark.parametrize("change", ["into nodes", "out of nodes", "into nodes, from an older file"])
def test_another_number_of_processes_per_worker_resumes_from_the_averaged_model(processes, change):
    warned, parameters, global_parameters = zip(*(results[change] for results in processes), strict=True)
    assert "saved with another processes_per_worker" in warned[0][0]
    assert all(each == global_parameters[0] for each in global_parameters)
    assert (parameters[0] == parameters[1]) is change.startswith("into nodes")


def count_bytes(rank):
    """Return the bytes that this process has handed to gloo, and those that its node has counted from the layout."""
    workers, results = Workers.from_world(timeout(), per_node=2), []
    count, handed = workers._count, []

    def recording(sent, received, control):
        handed.append(0 if control else sent)
        control_bytes.append(sent if control else 0)
        count(sent, received, control)

    workers._count, control_bytes = recording, []
    sharded = Lean(4), Lean(4, overlap=0), Lean(4, compressor=None), Lean(4, compressor=Uniform(bucket=12))
    for algorithm in (*sharded, Lean(4, outer_optimizer=torch.optim.Adam)):
        torch.manual_seed(0)
        model = nn.ModuleList([nn.Embedding(9, 5), nn.Linear(40, 24), nn.Linear(3, 7)])
        engine = Engine(
            algorithm, [optimizer := torch.optim.Adam(model.parameters())], workers, model, shard_syncs=True
        )
        for step in range(9):
            for p in model.parameters():
                p.grad = normal(*p.shape, seed=100 * step + workers.rank)
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        engine.enter_consensus()
        engine.finish()
        results.append((sum(handed), workers.sent - sum(control_bytes)))
    return results


def test_the_bytes_that_follow_from_the_layout_are_those_that_the_processes_send():
    first, second, *_ = run(4, count_bytes)
    for (handed, counted), (also_handed, also_counted) in zip(first, second, strict=True):
        assert handed != also_handed
        assert counted == also_counted == handed + also_handed


def train_lean_auto(rank):
    engine = train(Workers.from_world(timeout(), per_node=2), Lean("auto"))
    local, stages = values(engine), engine.runtimes[0].stages
    engine.finish()
    return local, stages, values(engine)


def test_lean_auto_measures_the_link_between_nodes_and_all_processes_agree():
    local, stages, final = zip(*run(4, train_lean_auto), strict=True)
    assert local[0] == local[1] != local[2] == local[3]
    assert all(own == stages[0] for own in stages)
    assert all(own == final[0] for own in final)
