"""QSDP rounds exactly the matrices in FSDP2's buffers, whatever else these hold, and for all ranks at once."""

from functools import partial
from unittest.mock import Mock, patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.distributed.fsdp._fully_shard import _fsdp_common
from torch.distributed.tensor import Shard
from torch.utils._python_dispatch import TorchDispatchMode

from lightning_slowmo import QSDP
from lightning_slowmo.compression import QSGD, seeded_generator
from lightning_slowmo.strategies import qsdp
from tests.harness import run

SIZE = 4


class Stored(nn.Module):
    """A custom layer with a frozen weight."""

    def __init__(self, weight):
        super().__init__()
        self.weight = nn.Parameter(weight, requires_grad=False)


def packed(dtype, columns):
    return Stored(torch.randint(256, (1680,), dtype=torch.uint8).view(dtype).view(-1, columns))


class Block(nn.Module):
    """Layers with uneven and empty shards, behind an unused one. Both passes record the parameters that they see."""

    def __init__(self, other, width):
        super().__init__()
        self.other, self.seen = other, []
        self.left, self.right = nn.Linear(16, width), nn.Linear(16, width)
        self.norm, self.custom = nn.LayerNorm((2, width)), nn.Parameter(torch.randn(width, 16))

    def look(self, *_):
        self.seen.append({name: p.detach().clone() for name, p in self.named_parameters()})

    def forward(self, x, branch):
        y = self.norm(getattr(self, branch)(x)) @ self.custom
        self.look()
        y.register_hook(self.look)
        return y.tanh()


class Root(nn.Sequential):
    def forward(self, x, branch):
        return self[0](x, branch).float().square().sum()


MATRICES = {"left.weight", "right.weight", "custom"}
BF16 = MixedPrecisionPolicy(torch.bfloat16, torch.float32)

ROUNDED_OTHERS = {
    "an unused layer": {"other": partial(nn.Linear, 16, 30)},
    "a frozen layer": {"other": lambda: nn.Linear(16, 30).requires_grad_(False)},
    "a frozen layer in bfloat16": {"other": lambda: nn.Linear(15, 9).bfloat16().requires_grad_(False)},
}
CASES = ROUNDED_OTHERS | {
    "a packed column": {"other": partial(packed, torch.float32, 1)},
    "a packed column of another dtype": {"other": partial(packed, torch.bfloat16, 1)},
    "a packed column in mixed precision": {"other": partial(packed, torch.bfloat16, 1), "mp_policy": BF16},
    "a packed column that requires a gradient": {"other": lambda: packed(torch.float32, 1).requires_grad_()},
    "a packed matrix": {"other": partial(packed, torch.float32, 7)},
    "float8": {"other": partial(packed, torch.float8_e4m3fn, 7)},
    "resharded within a node": {"reshard_after_forward": 2},
    "resharded in mixed precision": {"reshard_after_forward": 2, "mp_policy": BF16},
    "sharded by columns": {"width": 32, "shard_placement_fn": lambda p: Shard(p.dim() - 1)},
    "offloaded": {"offload_policy": CPUOffloadPolicy(pin_memory=False)},
}


def passes(mesh, quantization, other=nn.Identity, width=30, **options):
    """Return the parameters that four passes see, and the gradients of both steps, which use different layers."""
    torch.manual_seed(0)
    block, gradients = fully_shard(Block(other(), width), mesh=mesh, **options), []
    model = fully_shard(Root(block), mesh=mesh)
    quantization.apply(model)
    for branch in ("left", "right"):
        model.zero_grad()
        model(torch.randn(8, 2, 16, generator=seeded_generator(0, dist.get_rank())), branch).backward()
        gradients.append({name: p.grad.full_tensor() for name, p in block.named_parameters() if p.grad is not None})
    return block.seen, gradients


def changes(exact, found):
    """Return the relative error of each tensor whose bits differ."""
    differing = [name for name in exact if not exact[name].view(torch.uint8).equal(found[name].view(torch.uint8))]
    return {name: ((found[name] - exact[name]).norm() / exact[name].norm()).item() for name in differing}


def compare(mesh, **case):
    weights, gradients = passes(mesh, QSDP(None, None), **case)
    seen, _ = passes(mesh, QSDP(8, None), **case)
    _, reduced = passes(mesh, QSDP(None, 8), **case)
    return {
        "weights": changes(weights[0], seen[0]),
        "later passes": [changes(seen[0], later) for later in seen[1:]],
        "gradients": [changes(*pair) for pair in zip(gradients, reduced, strict=True)],
    }


def in_batches(mesh):
    with patch.object(qsdp, "_LARGEST_BATCH", 900):  # two of three peers at a time
        return compare(mesh)


def over_twin_groups(mesh):
    """Take the shard groups for NCCL's, and check that every all-to-all runs on another group of the same ranks."""
    create, shard_group = qsdp._new_all_to_all_subgroup, mesh.get_group("shard")
    with (
        patch.object(qsdp, "_backend_of", return_value="nccl"),
        patch.object(qsdp, "_new_all_to_all_subgroup", lambda ranks, _, timeout: create(ranks, "gloo", timeout)),
        patch.object(dist, "all_to_all_single", wraps=dist.all_to_all_single) as all_to_all,
    ):
        if mesh.get_local_rank("replica") == 0:  # the public call needs no rank outside the shard group
            QSDP().apply(fully_shard(nn.Linear(4, 4), mesh=mesh["shard"]))
        with patch.object(QSDP, "apply", QSDP._apply):  # as the strategy calls it
            results = compare(mesh)
    [twin] = {call.kwargs["group"] for call in all_to_all.call_args_list}
    assert twin is not shard_group
    assert dist.get_process_group_ranks(twin) == dist.get_process_group_ranks(shard_group)
    return results


def compare_all(rank):
    mesh = dist.init_device_mesh("cpu", (SIZE,))
    hybrid = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))
    found = {name: compare(mesh, **case) for name, case in CASES.items()}
    return found | {"HSDP": compare(hybrid), "a huge module": in_batches(mesh), "NCCL": over_twin_groups(hybrid)}


@pytest.fixture(scope="module")
def found():
    return run(SIZE, compare_all)


@pytest.mark.processes
@pytest.mark.parametrize("case", [*CASES, "HSDP", "a huge module", "NCCL"])
def test_only_matrices_of_numbers_are_rounded_and_both_passes_see_the_same(found, case):
    for results in (each[case] for each in found):
        assert results["weights"].keys() == MATRICES | ({"other.weight"} if case in ROUNDED_OTHERS else set())
        assert all(error < 0.01 for error in results["weights"].values())
        assert results["later passes"] == [{}] * 3
        for branch, errors in zip(("left", "right"), results["gradients"], strict=True):
            rounded = {name for name, error in errors.items() if error > 1e-6}  # gloo adds in another order
            assert rounded == {f"{branch}.weight", "custom"}
            assert all(error < 0.02 for error in errors.values())


class LoRAOverNF4(nn.Module):
    def __init__(self):
        from torchao.quantization import to_nf4

        super().__init__()
        self.base, self.adapter = Stored(to_nf4(torch.randn(64, 64), 64, 16)), nn.Linear(64, 8)

    def forward(self):
        adapter = {name: p.detach().clone() for name, p in self.adapter.named_parameters()}
        return adapter | {"base": self.base.weight.get_original_weight()}


def changes_beside_nf4(rank):
    mesh, seen = dist.init_device_mesh("cpu", (2,)), []
    for quantization in (QSDP(None, None), QSDP()):
        torch.manual_seed(0)
        model = fully_shard(LoRAOverNF4(), mesh=mesh)
        quantization.apply(model)
        seen.append(model())
    return changes(*seen)


@pytest.mark.processes
def test_a_tensor_subclass_keeps_its_own_format_beside_a_rounded_adapter():
    pytest.importorskip("torchao")
    for errors in run(2, changes_beside_nf4):
        assert errors.keys() == {"weight"}
        assert errors["weight"] < 0.01


def shard_over_two_meshes(rank):
    mesh = dist.init_device_mesh("cpu", (2,))
    alone = dist.init_device_mesh("cpu", (2, 1), mesh_dim_names=("expert", "shard"))["shard"]
    elsewhere = _fsdp_common.ShardPlacementResult(Shard(0), _fsdp_common.FSDPMeshInfo(alone, shard_mesh_dim=0))
    layer = fully_shard(nn.Linear(4, 4), mesh=mesh, shard_placement_fn=lambda p: elsewhere if p.dim() > 1 else None)
    with pytest.raises(ValueError, match="QSDP does not support experts, whose shard_placement_fn"):
        QSDP().apply(nn.ModuleDict({"experts": layer}))


@pytest.mark.processes
def test_a_module_with_several_meshes_is_refused_by_name():
    run(2, shard_over_two_meshes)


# All ranks at once ----------------------------------------------------------------------------------------------------

SHARDS = [qsdp.Shard(131, True), qsdp.Shard(3, False), qsdp.Shard(0, True), qsdp.Shard(70, True)]
LENGTH = sum(shard.length for shard in SHARDS)


def with_shards(message):
    message.shards = SHARDS
    return message


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("compressor", [qsdp.ShiftedGrid(5, 64), QSGD(3, bucket=64), QSGD(11, bucket=64, norm="max")])
def test_a_batch_of_ranks_has_the_messages_and_values_of_each_rank_alone(compressor, dtype):
    codec, x = with_shards(qsdp.Message(compressor)), torch.randn(5, LENGTH, generator=seeded_generator(0)).to(dtype)
    messages = codec.encode(x)
    for row, message, values in zip(x, messages, codec.decode(messages, torch.empty_like(x)), strict=True):
        assert message.equal(codec.encode(row))
        assert values.equal(codec.decode(message, torch.empty_like(row)))


def test_a_buffer_of_an_unknown_layout_is_refused():
    with pytest.raises(RuntimeError, match=f"QSDP expects {LENGTH} elements per rank, but .* sends 7"):
        with_shards(qsdp.Message(qsdp.ShiftedGrid())).encode(torch.ones(7))


class Operations(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        self.count += not operation.is_view
        return operation(*args, **kwargs or {})


def test_the_operations_per_block_are_equal_at_2_and_32_ranks(monkeypatch):
    monkeypatch.setattr(qsdp.dist, "all_gather_single", lambda out, own, group: out.view(group.size(), -1).copy_(own))
    monkeypatch.setattr(dist, "all_to_all_single", lambda out, own, group: out.copy_(own))
    monkeypatch.setattr(qsdp, "weight_shards", lambda *_: SHARDS)

    def count(size):
        group, own = Mock(size=lambda: size, rank=lambda: 1), torch.ones(LENGTH)
        scatter, whole = with_shards(qsdp.ReduceScatter(QSGD(8), torch.Generator(), {})), torch.ones(size * LENGTH)
        with Operations() as operations:
            qsdp.AllGather(qsdp.ShiftedGrid(), parameters=())(whole, own, group)
            scatter(own, whole, group, dist.ReduceOp.AVG)
        return operations.count

    assert count(2) == count(32) > 0
