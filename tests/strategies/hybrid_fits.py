"""A model with the features of large ones, its fit under ``quantized_fsdp``, and exact HSDP's gradients beside it."""

import os
from collections import deque
from functools import cache

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from lightning_slowmo import QuantizedModelParallelStrategy
from lightning_slowmo.quantized.fsdp_buckets import SMALLEST_BUCKET
from tests.strategies.models import L, trainer

WORDS, WIDTH, STEPS, RATE = 19, 32, 3, 0.1


def join_two_nodes(rank, per_node=2):
    """Give this process its node, and each block of the tiny model a bucket."""
    os.environ.update(GROUP_RANK=str(rank // per_node), LOCAL_RANK=str(rank % per_node), LOCAL_WORLD_SIZE=str(per_node))
    SMALLEST_BUCKET["cpu"] = 1


@cache
def hybrid_mesh():
    return dist.init_device_mesh("cpu", (2, dist.get_world_size() // 2), mesh_dim_names=("worker", "shard"))


class Network(nn.Module):
    """Has uneven shards, and a unit whose second shards are empty. ``features`` switches on more."""

    def __init__(self, features=(), seed=0, exact=False):
        super().__init__()
        self.features, self.exact, self.step = features, exact, 0
        torch.manual_seed(seed)
        with torch.device("meta" if "meta device" in features and not exact else "cpu"):
            self.words, self.out, self.gate = nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, WORDS), nn.Linear(WIDTH, 1)
            self.blocks = nn.ModuleList(
                nn.Sequential(nn.Linear(WIDTH, 38), nn.Tanh(), nn.Linear(38, WIDTH)) for _ in range(3)
            )
        if "tied" in features:
            self.out.weight = self.words.weight
        if "frozen" in features:
            self.blocks[0][0].requires_grad_(False)
        if "LoRA" in features:
            from peft import LoraConfig, inject_adapter_in_model

            inject_adapter_in_model(LoraConfig(r=9, target_modules=["0.0", "out"], init_lora_weights=False), self)

    def shard(self, mesh):
        features = () if self.exact else self.features
        dtype = torch.bfloat16 if "bf16" in self.features else None
        options = {"mesh": mesh, "mp_policy": MixedPrecisionPolicy(dtype, dtype)}
        if "unsharded" in features:
            options["ignored_params"] = set(self.out.parameters())
        if "offloaded" in features:
            options["offload_policy"] = CPUOffloadPolicy(pin_memory=False)
        for block in self.blocks:
            if "compiled" in features:
                block.compile(backend="aot_eager")
            if "no FSDP" not in features:
                fully_shard(block, **options)
        if not {"no root", "no FSDP"} & {*features}:
            fully_shard(self.gate, **options)
            fully_shard(self, **options)
        return self

    def begin_step(self, step):
        self.step = step
        if "unfrozen later" in self.features and step == 1:
            self.blocks[0][0].requires_grad_(True)

    def forward(self, tokens):
        x = self.words(tokens)
        order = [2, 1, 0] if "reversed" in self.features else [0, 1, 2]
        for index in order:
            block, absent = self.blocks[index], dist.get_rank() > 1 and self.step != 1
            if index == 1 and "unused" in self.features:
                continue
            if index == 1 and "unused on one node" in self.features and absent:
                x = x + 0 * block(x) if self.exact else x  # HSDP needs the same collectives on all nodes
            elif "activation checkpointing" in self.features and not self.exact:
                x = x + checkpoint(block, x, use_reentrant="reentrant" in self.features)
            else:
                x = x + block(x)
        return nn.functional.cross_entropy(self.out(x * self.gate(x).sigmoid()).float(), (3 * tokens + 1) % WORDS)


def whole(named):
    """Collective: return copies of whole tensors by name, without the missing ones."""
    found = {name: x.detach() for name, x in named if x is not None}
    return {name: (x.full_tensor() if isinstance(x, DTensor) else x).clone() for name, x in found.items()}


def gradients_of(model):
    return whole((name, p.grad) for name, p in model.named_parameters())


class Module(L.LightningModule):
    """Records the batches, the weights and the unclipped gradients of each step."""

    def __init__(self, features=(), seed=0):
        super().__init__()
        self.net, self.batches, self.gradients = Network(features, seed), {}, []
        self.weights = deque()  # in a list, they would be averaged as copies of the weights

    def configure_model(self):
        if isinstance(self.net, FSDPModule):
            return
        if (mesh := self.device_mesh["tensor_parallel"]).size() > 1:
            parallelize_module(self.net.blocks[1], mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
        self.net.shard(self.device_mesh["data_parallel"])

    def training_step(self, tokens):
        self.net.begin_step(self.global_step)
        self.batches.setdefault(self.global_step, []).append(tokens)
        return self.net(tokens)

    def validation_step(self, tokens):
        self.net(tokens)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), RATE, momentum=0.5)

    def on_before_optimizer_step(self, _):
        self.weights.append(whole(self.net.named_parameters()))
        self.gradients.append(gradients_of(self.net))

    def on_train_end(self):
        self.weights.append(whole(self.net.named_parameters()))


def batches(count, seed=0):
    return torch.randint(WORDS, (count, 12), generator=torch.Generator().manual_seed(seed))


def on_two_nodes(strategy, **options):
    options = {"num_nodes": 2, "max_steps": STEPS, "max_epochs": -1, "use_distributed_sampler": True} | options
    return trainer(int(os.environ["LOCAL_WORLD_SIZE"]), strategy, **options)


def loader(count=64):
    return DataLoader(batches(count), collate_fn=torch.cat)


def exact_gradients(module):
    """Collective: return torch's HSDP's gradients for the weights and the batches of each step of a fit."""
    found, fitted = [], module.trainer
    for step, own in module.batches.items():
        model = fitted.precision_plugin.convert_module(Network(module.net.features, exact=True))
        model.load_state_dict(module.weights[step], strict=False)  # a tied weight has one name
        for earlier in range(step + 1):
            model.begin_step(earlier)
        model.shard(hybrid_mesh())
        for tokens in own:
            with fitted.precision_plugin.forward_context():
                loss = model(tokens) / fitted.accumulate_grad_batches
            loss.backward()
        found.append(gradients_of(model))
    return found


def fit_beside_hsdp(rank, features=(), strategy=None, **options):
    """Fit with 8 bits and differently seeded nodes, and return the records, the report and the exact gradients."""
    strategy = QuantizedModelParallelStrategy(**{"bits": 8} | (strategy or {}))
    module = Module(features, seed=rank // strategy.sizes[-1])
    fitted = on_two_nodes(strategy, **options)
    if "validated first" in features:
        fitted.validate(module, loader(4), verbose=False)
    fitted.fit(module, loader())
    records = {name: getattr(module, name) for name in ("batches", "weights", "gradients")}
    return records | {"report": strategy.report, "exact": exact_gradients(module)}
