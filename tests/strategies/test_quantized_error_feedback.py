"""``error_feedback=True`` on real processes against its numpy reference, and the warnings that lead users to it."""

import os
import warnings
from functools import cache
from tempfile import TemporaryDirectory

import pytest
import torch
from lightning import Fabric
from lightning.pytorch.plugins.precision import MixedPrecision
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from lightning_slowmo import (
    QuantizedFabricStrategy,
    QuantizedStrategy,
    SimulatedStrategy,
    SyncError,
    local_steps,
    register_quantized_hook,
)
from tests.harness import run_trainers
from tests.strategies.models import trainer
from tests.strategies.quantized_fits import Module, Network, Overflows, ReferenceDDP, digest, images, loader, weights

pytestmark = pytest.mark.processes

UNUSED = {"find_unused_parameters": True}


class TakesTurns(Module):
    """Trains two networks in turns, each with its own optimizer, so that half of the parameters are always unused."""

    def __init__(self):
        super().__init__()
        self.other, self.automatic_optimization = Network(), False

    def training_step(self, batch, index):
        optimizer = self.optimizers()[index % 2]
        self.manual_backward((self.network, self.other)[index % 2](batch))
        optimizer.step()
        optimizer.zero_grad()

    def configure_optimizers(self):
        return [torch.optim.SGD(each.parameters(), 0.02) for each in (self.network, self.other)]


class Grows(Module):
    """Wraps itself in DDP again after two steps, as a model must after it has added parameters."""

    def on_train_batch_end(self, *_):
        if self.global_step == 2:
            self.trainer.strategy.model = self
            self.trainer.strategy.configure_ddp()


def fit(strategy, kind=Module, ckpt_path=None, scaler=False, **options):
    if scaler:
        options["plugins"] = [MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=4.0))]
    module, fitting = kind(), trainer(3, strategy, **{"max_epochs": 1} | options)
    fitting.fit(module, loader(int(os.environ["RANK"])), ckpt_path=ckpt_path)
    return module


CASES = {
    "plain": {},
    "8 bits": {"strategy": {"bits": 8}},
    "accumulation and clipping": {"accumulate_grad_batches": 2, "gradient_clip_val": 0.1, "max_epochs": 2},
    "gradient scaler": {"kind": Overflows, "scaler": True},
    "two optimizers, unused parameters": {"kind": TakesTurns, "strategy": UNUSED},
    "unequal nodes": {"nodes": "aab"},
}


def beside_the_reference(rank, strategy=None, nodes="abc", **options):
    settings = {"error_feedback": True} | (strategy or {})
    strategies = QuantizedStrategy(node=nodes[rank], **settings), ReferenceDDP(nodes=nodes, **settings)
    return [fit(each, **options).history for each in strategies]


def resumed(path):
    """Return the keys of a checkpoint and of DDP's, and the checksums of a resume and of the reference's."""
    keys = []
    for strategy in "ddp", QuantizedStrategy(error_feedback=True):
        fit(strategy).trainer.save_checkpoint(path)
        keys.append(sorted(torch.load(path)))
    strategies = QuantizedStrategy(error_feedback=True), ReferenceDDP(error_feedback=True)
    return keys, [fit(each, ckpt_path=path, max_epochs=2).history for each in strategies]


def train(model, optimizer, rank):
    for batch in images(rank):
        optimizer.zero_grad()
        model(batch).backward()
        optimizer.step()
    return digest(model)


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.02, momentum=0.9)


def with_the_hook(rank, **options):
    """Return the weights' checksum, the bytes sent, and the bytes of this process's residuals."""
    model = DistributedDataParallel(Network(), bucket_cap_mb=0.01)
    hook = register_quantized_hook(model, **options)
    checksum, buckets = train(model, sgd(model), rank), hook._all_reduce.residuals._buckets
    residuals = [x for _, of_bucket in buckets.values() for of_piece in of_bucket.values() for x in of_piece]
    return checksum, hook.bytes_sent, sum(x.nbytes for x in residuals)


def with_fabric(rank, **options):
    fabric, network = Fabric(strategy=QuantizedFabricStrategy(**options), accelerator="cpu", devices=3), Network()
    fabric.launch()
    model, optimizer = fabric.setup(network, sgd(network))
    return train(model, optimizer, rank)


def with_local_steps(rank, **options):
    network = Network()
    model, optimizer = DistributedDataParallel(network), sgd(network)
    with local_steps(model, optimizer, "quantized", **options):
        return train(model, optimizer, rank)


def warnings_of(function, *arguments, **options):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        function(*arguments, **options)
    return [str(each.message) for each in caught if "quantized" in str(each.message)]


def scenarios(rank, folder):
    found = {name: beside_the_reference(rank, **options) for name, options in CASES.items()}
    flat = DistributedDataParallel(nn.ParameterList([torch.zeros(1_000_000), torch.zeros(64, 64)]))
    with pytest.raises(SyncError, match=r"Rank 1 .* differs in error_feedback"):
        register_quantized_hook(DistributedDataParallel(Network()), error_feedback=rank == 1)
    return found | {
        "resumed": resumed(f"{folder}/model.ckpt"),
        "fixed buckets": fit(QuantizedStrategy(error_feedback=True, **UNUSED)).history,
        "hook": with_the_hook(rank, error_feedback=True),
        "hook on nodes": with_the_hook(rank, error_feedback=True, node=rank // 2),
        "stochastic": with_the_hook(rank),
        "other loops": [loop(rank, error_feedback=True) for loop in (with_fabric, with_local_steps)],
        "flat": warnings_of(register_quantized_hook, flat),
        "reports": [fit("quantized", kind).trainer.strategy.report for kind in (Module, Grows)],
    }


@cache
def three_ranks():
    with TemporaryDirectory() as folder:
        return run_trainers(3, scenarios, folder)


@pytest.mark.parametrize("case", CASES)
def test_all_ranks_have_the_bits_of_the_reference_after_every_step(case):
    _, expected = three_ranks()[0][case]
    assert len(set(expected)) >= 3
    assert [found[case][0] for found in three_ranks()] == [expected] * 3


def test_checkpoints_stay_ddps_and_a_resume_starts_without_residuals():
    for found in three_ranks():
        (of_ddp, ours), (history, of_new_residuals) = found["resumed"]
        assert {*ours} == {*of_ddp, "quantized_settings", "quantized_optimizers"}
        assert history == of_new_residuals


def test_the_hook_fabric_and_local_steps_train_as_the_trainer_does():
    for found in three_ranks():
        assert {found["hook"][0], *found["other loops"]} == {found["plain"][0][-1]} != {found["stochastic"][0]}


def test_simulated_workers_have_the_bits_of_processes_whether_or_not_ddp_rebuilds_its_buckets():
    module, batches = Module(), [images(rank)[step] for step in range(4) for rank in range(3)]
    strategy = SimulatedStrategy("quantized", workers=3, error_feedback=True)
    trainer(1, strategy, max_epochs=1).fit(module, DataLoader(batches, batch_size=None))
    assert module.history == three_ranks()[0]["fixed buckets"] == three_ranks()[0]["plain"][0]


def test_the_messages_keep_their_size():
    assert three_ranks()[0]["hook"][1] == three_ranks()[0]["stochastic"][1]


def test_the_residuals_of_a_node_take_at_most_three_bytes_per_parameter_after_ddp_has_rebuilt_its_buckets():
    parameters = len(weights(Network()))
    first, second, alone = (found["hook on nodes"][2] / parameters for found in three_ranks())
    assert 2.9 < first + second <= 3
    assert 2.9 < alone <= 3
    assert three_ranks()[0]["stochastic"][2] == 0


def test_a_large_model_of_flat_parameters_gets_a_warning():
    (warning,) = three_ranks()[0]["flat"]
    assert "sends 100% of this model exactly" in warning


def test_the_report_continues_when_a_fit_wraps_its_model_again():
    whole, rewrapped = three_ranks()[0]["reports"]
    assert rewrapped.count == whole.count == 4
    assert rewrapped.bytes_sent == pytest.approx(whole.bytes_sent, rel=0.001)  # the new buckets pad differently
