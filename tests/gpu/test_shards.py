"""Two nodes of two pretend GPUs that hold shards. FSDP2's own collectives are not emulated."""

from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard, distribute_tensor

from benchmarks.emulated_gpu.device import CARD, leaves, mapped
from benchmarks.emulated_gpu.streams import PretendWithStreams
from lightning_slowmo import Engine, Lean, Workers, register_quantized_fsdp_hook
from lightning_slowmo.communication.layout import local_shard
from lightning_slowmo.quantized import fsdp_buckets, hook_transport
from tests.gpu.nccl import FutureOnStreams, PretendNCCL
from tests.harness import run
from tests.on_workers import timeout


class PretendWithShards(PretendWithStreams):
    """Lets a ``DTensor`` have its shard on the pretend GPU, and allows only operations that keep the shard's shape."""

    def __enter__(self):
        super().__enter__()
        for name in ("device", "is_cuda", "is_cpu", "is_meta"):
            of_shard = property(lambda x, name=name: getattr(local_shard(x), name))
            self.patches.append(patch.object(DTensor, name, of_shard))
            self.patches[-1].start()
        return self

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        sharded = next((x for x in leaves(args) if isinstance(x, DTensor)), None)
        out = super().__torch_dispatch__(function, types, mapped(local_shard, args), kwargs)
        if sharded is None:
            return out
        assert out.shape == local_shard(sharded).shape, function
        return sharded if out is local_shard(sharded) else DTensor(out, sharded._spec, requires_grad=False)


def sharded_model(mesh):
    torch.manual_seed(0)
    model = nn.ModuleList([nn.Embedding(9, 4), nn.Linear(4, 21, bias=False), nn.Linear(21, 1, bias=False)]).double()
    return model, [distribute_tensor(layer.weight.detach(), mesh, [Shard(0)], src_data_rank=None) for layer in model]


def train(workers, device, model, weights, at_step_start=lambda: None):
    for layer, x in zip(model, weights, strict=True):
        layer.weight = nn.Parameter(DTensor(local_shard(x).to(device), x._spec, requires_grad=False))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.5, foreach=False)
    engine = Engine(Lean(4), [optimizer], workers, model, defer_outer_step=True)
    for step in range(10):
        if step == 7:
            engine.enter_consensus()
        engine.before_batch()
        at_step_start()
        for p in model.parameters():
            p.grad = p.detach() - workers.rank + 0.1 * torch.sin(3 * p.detach() + step)
        engine.after_backward()
        optimizer.step()
        engine.after_step()
    engine.finish()
    workers.close()
    return torch.cat([local_shard(p).detach().cpu().flatten() for p in model.parameters()])


def train_on_both(rank):
    mesh, in_flight = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "shard"))["shard"], []
    expected, model = train(Workers.from_world(timeout(), per_node=2), "cpu", *sharded_model(mesh)), sharded_model(mesh)
    with PretendWithShards() as card, PretendNCCL() as nccl:
        workers = Workers.from_world(timeout(), CARD, per_node=2)
        found = train(workers, CARD, *model, lambda: in_flight.append(len(nccl.in_flight)))
    return float((found - expected).abs().max()), card.races, max(in_flight)


@pytest.mark.processes
def test_shards_give_the_results_of_cpus_without_a_race_and_leave_nccl_to_fsdp():
    for difference, races, in_flight in run(4, train_on_both):
        assert difference < 1e-6
        assert not races
        assert in_flight == 0


def backward_as_fsdp(layers, gradients, streams):
    """Set each gradient on its reduce-scatter stream during a backward pass, and call its hooks there."""

    def reduce_scatter(_):
        for layer, gradient, stream in reversed([*zip(layers, gradients, streams, strict=True)]):
            stream.wait_stream(torch.cuda.current_stream(CARD))
            with torch.cuda.stream(stream):
                layer.weight.grad = DTensor(gradient.clone(), layer.weight._spec, requires_grad=False)
                for hook in layer.weight._post_accumulate_grad_hooks.values():
                    hook(layer.weight)

    loss = torch.zeros((), requires_grad=True)
    loss.register_hook(reduce_scatter)
    loss.backward()
    return [local_shard(layer.weight.grad).clone() for layer in layers]


def all_reduce_shards(rank):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "shard"))
    layers = nn.ModuleList(nn.Linear(32, 16, bias=False) for _ in range(4))
    weight = distribute_tensor(torch.zeros(16, 32), mesh["shard"], [Shard(0)], src_data_rank=None)
    own = torch.randn(3, len(layers), 8, 32, generator=torch.Generator().manual_seed(rank))
    with (
        PretendWithShards() as card,
        PretendNCCL() as nccl,
        patch.object(hook_transport, "Future", FutureOnStreams),
        patch.multiple(fsdp_buckets, FSDPModule=nn.Linear, SMALLEST_BUCKET={"cuda": 512}),  # two layers per bucket
    ):
        for layer in layers:
            layer.weight = nn.Parameter(DTensor(local_shard(weight).to(CARD), weight._spec, requires_grad=False))
        register_quantized_fsdp_hook(layers, mesh, bits=8, error_feedback=False)
        streams, (first, *later) = [torch.cuda.Stream(CARD) for _ in layers], own.to(CARD)
        means = [backward_as_fsdp(layers, first, streams)]  # which copies a constant to the GPU
        card.waits = nccl.launched = 0
        means += [backward_as_fsdp(layers, gradients, streams) for gradients in later]
        counts = {"races": card.races, "waits": card.waits, "collectives per pass": nccl.launched / len(later)}
        return own, torch.stack([*map(torch.stack, means)]).cpu(), counts


@pytest.mark.processes
def test_the_quantized_all_reduce_follows_fsdps_streams_without_a_race_or_a_wait():
    own, means, counts = zip(*run(4, all_reduce_shards), strict=True)
    assert [*counts] == [{"races": [], "waits": 0, "collectives per pass": 4}] * 4
    for shard in range(2):
        assert means[shard].equal(means[shard + 2])
        two_levels = 2 * float(torch.stack(own).abs().max()) / 127
        torch.testing.assert_close(means[shard], (own[shard] + own[shard + 2]) / 2, rtol=0, atol=two_levels)
