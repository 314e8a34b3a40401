"""``strategy="quantized"`` on real processes: the Trainer, Fabric and plain PyTorch, on one node and on several."""

import copy
import logging
import os
import signal
import time
from functools import cache, partial
from itertools import product
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest
import pytorch_lightning
import torch
import torch.distributed as dist
from lightning import Fabric
from lightning.fabric.strategies import STRATEGY_REGISTRY
from lightning.pytorch.plugins.precision import MixedPrecision
from lightning.pytorch.strategies import StrategyRegistry
from lightning_utilities.core import rank_zero
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import lightning_slowmo.pl
from lightning_slowmo import (
    Engine,
    Quantized,
    QuantizedFabricStrategy,
    QuantizedStrategy,
    SimulatedStrategy,
    SyncError,
    Workers,
    register_quantized_hook,
)
from lightning_slowmo.kernels import SWITCH
from tests.harness import busy, run, run_trainers
from tests.oracle.draws import Recorder
from tests.strategies.models import trainer
from tests.strategies.quantized_fits import (
    Module,
    Network,
    Overflows,
    ReferenceDDP,
    Steps,
    digest,
    images,
    loader,
    weights,
)

pytestmark = pytest.mark.processes


class StandaloneModule(Steps, pytorch_lightning.LightningModule):
    pass


class OwnExpert(Module):
    """Has a parameter that DDP ignores, and that is large on one rank."""

    def __init__(self):
        super().__init__()
        self.expert = torch.nn.Linear(128, 30_000 if os.environ["RANK"] == "1" else 1, bias=False)
        self._ddp_params_and_buffers_to_ignore = ["expert.weight"]

    def on_train_batch_end(self, *_):
        self.history.append(digest(self.network))


def fit(strategy, kind=Module, devices=None, ckpt_path=None, **options):
    module, rank = kind(), int(os.environ["RANK"])
    fitting = trainer(devices or int(os.environ["WORLD_SIZE"]), strategy, **options)
    fitting.fit(module, loader(rank), ckpt_path=ckpt_path)
    return module, fitting


def saved(strategy, path, **options):
    """Save a checkpoint after one epoch, and return its path."""
    fit(strategy, max_epochs=1, **options)[1].save_checkpoint(path)
    return path


def resumed(strategy, path, **options):
    """Return the checksums after each step of a second epoch, and the checkpoint's keys."""
    return fit(strategy, ckpt_path=path, **options)[0].history, sorted(torch.load(path))


def with_fabric(rank, path, stop=8, resume=False):
    fabric, network = Fabric(strategy="quantized", accelerator="cpu", devices=3), Network()
    fabric.launch()
    model, optimizer = fabric.setup(network, torch.optim.SGD(network.parameters(), 0.02, momentum=0.9))
    state = {"model": model, "optimizer": optimizer, "step": 0}
    if resume:
        assert not fabric.load(path, state)
    for step in range(state["step"], stop):
        optimizer.zero_grad()
        fabric.backward(model(images(rank)[step % 4]))
        optimizer.step()
    fabric.save(path, state | {"step": stop})
    return digest(network)


def with_plain_pytorch(rank, **options):
    model = DistributedDataParallel(Network())
    hook, optimizer = register_quantized_hook(model, **options), torch.optim.SGD(model.parameters(), 0.02, momentum=0.9)
    for step in range(8):
        optimizer.zero_grad()
        model(images(rank)[step % 4]).backward()
        optimizer.step()
    assert digest(copy.deepcopy(model)) == digest(model)
    return digest(model), hook.bytes_sent


def on_one_node(rank, folder):
    if rank == 2:
        os.environ[SWITCH] = "plain"  # as on a node without numba
    logger, path = Recorder(), f"{folder}/model.ckpt"
    module, fitting = fit("quantized", logger=logger, log_every_n_steps=3)
    exact = weights(fit("ddp")[0])
    eight_bits = fit(QuantizedStrategy(bits=8))[0]
    standalone = StandaloneModule()
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "max_epochs": 2}
    pytorch_lightning.Trainer(strategy="quantized", devices=3, use_distributed_sampler=False, **quiet).fit(
        standalone, loader(rank)
    )
    scaling = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=4.0))
    with_fabric(rank, path, stop=3)
    ours, of_ddp = (saved(name, f"{folder}/{name}.ckpt") for name in ("quantized", "ddp"))
    found = {
        "fabric, resumed": with_fabric(rank, path, resume=True),
        "fabric": with_fabric(rank, path),
        "plain": with_plain_pytorch(rank),
        "another seed": with_plain_pytorch(rank, seed=1),
        "history": module.history,
        "reference": fit(ReferenceDDP())[0].history,
        "one bucket": fit(QuantizedStrategy(bucket_cap_mb=100, gradient_as_bucket_view=True))[0].history,
        "compiled": fit("quantized", lambda: torch.compile(Module(), backend="eager"))[0].history,
        "own expert": fit("quantized_find_unused_parameters_true", OwnExpert)[0].history,
        "standalone": standalone.history,
        "errors": [
            float((weights(m) - exact).norm() / (weights(Module()) - exact).norm()) for m in (module, eight_bits)
        ],
        "logs": logger.calls,
        "report": fitting.strategy.report,
        "resumed": resumed("quantized", ours),
        "from ddp": resumed("quantized", of_ddp),
        "to ddp": resumed("ddp", ours),
        "overflow": (
            fit("quantized", Overflows, plugins=[scaling], max_epochs=1)[0].history,
            scaling.scaler.get_scale(),
        ),
    }
    with pytest.raises(SyncError, match="Rank 1 has other bits or another seed than rank 0"):
        register_quantized_hook(DistributedDataParallel(Network()), seed=rank % 2)
    with pytest.raises(ValueError, match="use strategy='quantized'"):
        Engine(Quantized(), [torch.optim.SGD(Network().parameters())], Workers.from_world())
    return found


@cache
def three_ranks():
    with TemporaryDirectory() as folder:
        return run_trainers(3, on_one_node, folder)


def test_all_ranks_have_the_bits_of_the_reference_after_every_step_whatever_their_kernels_and_buckets():
    expected = three_ranks()[0]["reference"]
    assert len(set(expected)) == 8
    for found in three_ranks():
        assert found["history"] == found["one bucket"] == found["compiled"] == found["standalone"] == expected


def test_parameters_that_ddp_ignores_may_differ_between_the_ranks():
    for found in three_ranks():
        assert found["own expert"] == found["history"]


@pytest.mark.slow
def test_spawned_processes_return_the_weights_and_the_report():
    module, fitting = Module(), trainer(2, "quantized_spawn")
    fitting.fit(module, loader(0))
    assert digest(module) != digest(Module())
    assert fitting.strategy.report.count == 8


def test_simulated_workers_have_the_bits_of_processes():
    module, batches = Module(), [images(rank)[step] for step in range(4) for rank in range(3)]
    trainer(1, SimulatedStrategy("quantized", workers=3)).fit(module, DataLoader(batches, batch_size=None))
    assert module.history == three_ranks()[0]["history"]


def test_the_distance_from_ddps_weights_is_inverse_to_the_number_of_levels():
    four, eight = three_ranks()[0]["errors"]
    assert four / eight == pytest.approx(127 / 7, rel=0.2)


def test_a_resume_is_exact_and_checkpoints_move_to_and_from_ddp():
    for found in three_ranks():
        (history, keys), (from_ddp, ddp_keys), (to_ddp, _) = found["resumed"], found["from ddp"], found["to ddp"]
        assert history == found["history"][4:]
        assert {*keys} == {*ddp_keys, "quantized_settings", "quantized_optimizers"}
        assert len({*history, *from_ddp, *to_ddp}) == 12
        assert (from_ddp, to_ddp) == (three_ranks()[0]["from ddp"][0], three_ranks()[0]["to ddp"][0])


def test_fabric_and_plain_pytorch_train_alike_and_fabric_resumes_exactly():
    expected = three_ranks()[0]["plain"][0]
    for found in three_ranks():
        assert found["fabric"] == found["fabric, resumed"] == found["plain"][0] == expected
        assert found["another seed"][0] != expected


def test_an_overflow_on_one_rank_makes_all_ranks_skip_the_step():
    history, _ = three_ranks()[0]["overflow"]
    assert history[0] == history[1] != history[2]
    assert [found["overflow"] for found in three_ranks()] == [(history, 2.0)] * 3


def test_the_logged_bytes_sum_to_the_report_and_to_the_size_of_the_messages():
    logs, report = three_ranks()[0]["logs"], three_ranks()[0]["report"]
    assert [(step, metrics["sync/count"]) for step, metrics in logs] == [(2, 3), (5, 6), (7, 8)]
    assert sum(metrics["sync/bytes_sent"] for _, metrics in logs) == report.bytes_sent == report.payload_bytes
    quantized = 64 * (540 // 64 + 72_080 // 64 + 2703 // 64)
    size = quantized * 4.25 / 8 + 4 * (len(weights(Network())) - quantized)
    assert report.bytes_sent == pytest.approx(8 * 4 / 3 * size, rel=0.01)


def on_two_nodes(rank, folder):
    os.environ |= {"GROUP_RANK": str(rank // 2), "LOCAL_RANK": str(rank % 2), "LOCAL_WORLD_SIZE": "2"}
    nodes = {"devices": 2, "num_nodes": 2}
    module, fitting = fit("quantized", **nodes)
    return {
        "history": module.history,
        "bytes": fitting.strategy.report.bytes_sent,
        "reference": fit(ReferenceDDP(per_node=2), **nodes)[0].history,
        "resumed": resumed("quantized", saved("quantized", f"{folder}/model.ckpt", **nodes), **nodes)[0],
        "plain": with_plain_pytorch(rank),
        "uneven": with_plain_pytorch(rank, node=min(rank, 1)),
        "flat": with_plain_pytorch(rank, node="one"),
        "pods": in_four_pods(rank),
    }


@cache
def four_ranks():
    with TemporaryDirectory() as folder:
        return run_trainers(4, on_two_nodes, folder)


def test_the_processes_of_a_node_reduce_exactly_and_send_each_message_once():
    ranks = four_ranks()
    for found in ranks:
        assert found["history"] == ranks[0]["reference"]
        assert found["resumed"] == found["history"][4:]
        assert found["bytes"] == pytest.approx(found["flat"][1] * 2 / 3, rel=0.02)  # of two workers, not of four
        assert found["plain"] == (ranks[0]["plain"][0], pytest.approx(found["bytes"], rel=0.02))
        assert found["uneven"] == (ranks[0]["uneven"][0], pytest.approx(found["bytes"], rel=0.02))  # 1 + 3 processes


def in_four_pods(rank):
    """Each process is a node for Lightning, and two of them share a machine."""
    os.environ |= {"GROUP_RANK": str(rank), "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
    pods, machine = {"devices": 1, "num_nodes": 4}, f"machine {rank // 2}"
    with (
        patch.object(logging.getLogger("lightning.pytorch"), "info") as info,
        patch.object(rank_zero.log, "info", info),
    ):
        fit("quantized", **pods, max_steps=1)
        module, _ = fit(QuantizedStrategy(node=machine), **pods)
    fabric = Fabric(strategy=QuantizedFabricStrategy(node=machine), accelerator="cpu", **pods)
    fabric.launch()
    model, _ = fabric.setup(network := Network(), torch.optim.SGD(network.parameters()))
    fabric.backward(model(images(rank)[0]))
    return module.history, fabric.strategy.report.bytes_sent, [call.args[0] for call in info.call_args_list]


def test_pods_with_the_same_node_act_as_one_and_the_closing_line_names_the_link():
    for found in four_ranks():
        history, bytes_of_a_step, _ = found["pods"]
        assert history == found["reference"]
        assert 8 * bytes_of_a_step == pytest.approx(found["bytes"], rel=0.02)
    separate, grouped = (line for line in four_ranks()[0]["pods"][2] if "all-reduces" in line)
    assert "from one process to the 3 other processes. If several of them share a slow link" in separate
    assert grouped.endswith("on the link from a node of 2 processes to the other node")


def test_the_first_process_says_once_per_fit_that_the_all_reduce_is_quantized():
    first, *others = ([line for line in found["pods"][2] if line.startswith("Quantized")] for found in four_ranks())
    assert first == [
        "Quantized all-reduce in 4 bits on 4 workers of 1 process, because SGD is elementwise; fused kernels",
        "Quantized all-reduce in 4 bits on 2 workers of 2 processes, because SGD is elementwise; fused kernels",
    ]
    assert not any(others)


def lose_the_last_rank(rank, per_node, folder):
    """Kill it in a backward pass. The others stay alive after their error, so that no exit frees a waiting rank."""
    model, size = DistributedDataParallel(Network(), bucket_cap_mb=0.01), dist.get_world_size()
    register_quantized_hook(model, node=rank // per_node)
    for _ in range(2):
        model(images(rank)[0]).backward()
    if rank == size - 1:
        model.module.hidden.weight.register_hook(lambda _: os.kill(os.getpid(), signal.SIGKILL))
    with pytest.raises(RuntimeError, match="another rank has exited or timed out"):
        model(images(rank)[0]).backward()
    (folder / str(rank)).touch()
    deadline = time.monotonic() + 20 * busy()
    while len([*folder.iterdir()]) < size - 1 and time.monotonic() < deadline:
        time.sleep(0.05)
    return len([*folder.iterdir()])


@pytest.mark.parametrize(("size", "per_node"), [(3, 1), (4, 2)])
def test_a_lost_rank_is_an_error_on_all_others(size, per_node, tmp_path):
    assert run(size, lose_the_last_rank, per_node, tmp_path, expect_failure=True)[:-1] == [size - 1] * (size - 1)


def test_every_name_is_registered_for_both_packages_and_for_fabric():
    registries = {
        QuantizedStrategy: StrategyRegistry,
        lightning_slowmo.pl.QuantizedStrategy: pytorch_lightning.strategies.StrategyRegistry,
        QuantizedFabricStrategy: STRATEGY_REGISTRY,
    }
    launchers = {"": "popen", "_spawn": "spawn", "_fork": "fork", "_notebook": "fork"}
    for kind, prefix, suffix in product(registries, ("", "ddp_"), launchers):
        strategy = registries[kind].get(f"{prefix}quantized{suffix}")
        assert (type(strategy), strategy._start_method, strategy._ddp_kwargs) == (kind, launchers[suffix], {})
        unused = registries[kind].get(f"{prefix}quantized{suffix}_find_unused_parameters_true")
        assert unused._ddp_kwargs == {"find_unused_parameters": True}
    assert {"quantized_simulated"} <= StrategyRegistry.keys() & pytorch_lightning.strategies.StrategyRegistry.keys()


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (partial(QuantizedStrategy, ddp_comm_hook=fp16_compress_hook), "remove ddp_comm_hook"),
        (partial(QuantizedFabricStrategy, bits=3), "bits must be 2, 4 or 8"),
        (partial(register_quantized_hook, torch.nn.Linear(1, 1)), r"pass DistributedDataParallel\(Linear"),
    ],
)
def test_a_mistake_is_refused_with_its_fix(mistake, message):
    with pytest.raises(ValueError, match=message):
        mistake()
