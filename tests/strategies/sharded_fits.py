"""A small language model with the features of large ones, and a Trainer run that records its state."""

import warnings
from copy import deepcopy
from functools import partial

import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader

from lightning_slowmo import SlowMoModelParallelStrategy
from tests.harness import busy
from tests.strategies.models import L, trainer

WORDS, WIDTH, BATCHES = 7, 5, 7
ADAM = partial(torch.optim.AdamW, lr=0.02)


class Experts(nn.Module):
    """Three matrices, stacked as transformers stores experts."""

    def __init__(self, width):
        super().__init__()
        self.weight = nn.Parameter(torch.empty(3, width, width))
        self.reset_parameters()

    def reset_parameters(self):
        nn.init.normal_(self.weight, std=0.2)

    def forward(self, x):
        inputs = x[:, torch.arange(self.weight.shape[1]) % WIDTH]
        return nn.functional.adaptive_avg_pool1d((inputs @ self.weight).tanh().mean(0), WIDTH)


class LanguageModel(L.LightningModule):
    """Has an embedding table, experts, uneven shards, and an empty one. ``features`` switches on more."""

    def __init__(self, features=(), optimizer=ADAM):
        super().__init__()
        self.features, self.optimizer, self.losses, self.states = features, optimizer, [], {}
        torch.manual_seed(0)
        with torch.device("meta" if "meta device" in features else "cpu"):
            self.words = nn.Embedding(WORDS, WIDTH)
            self.experts = Experts(128 if "wide experts" in features else WIDTH)  # narrow ones count as one matrix
            self.mlp = nn.Sequential(nn.Linear(WIDTH, 6), nn.Tanh(), nn.Linear(6, WIDTH))
            self.gate, self.out = nn.Linear(WIDTH, 1), nn.Linear(WIDTH, WORDS)
        if "tied" in features:
            self.out.weight = self.words.weight
        if "LoRA" in features:
            from peft import LoraConfig, inject_adapter_in_model

            inject_adapter_in_model(LoraConfig(r=2, target_modules=["mlp.0", "out"]), self)

    def configure_model(self):
        if (mesh := self.device_mesh) is None:
            return
        if mesh["tensor_parallel"].size() > 1:
            parallelize_module(self.mlp, mesh["tensor_parallel"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
        if "activation checkpointing" in self.features:
            self.mlp = checkpoint_wrapper(self.mlp)
        policy = MixedPrecisionPolicy(torch.bfloat16 if "mixed precision" in self.features else None)
        for part in () if "no FSDP" in self.features else (self.mlp, self):
            fully_shard(part, mesh=mesh["data_parallel"], mp_policy=policy)

    def forward(self, tokens):
        x = self.words(tokens)
        x = x + self.mlp(x) + self.gate(x) * self.experts(x)
        return nn.functional.cross_entropy(self.out(x).float(), (3 * tokens + 1) % WORDS)

    def training_step(self, tokens):
        return self(tokens)

    def validation_step(self, tokens):
        self.losses.append(float(self(tokens)))

    def configure_optimizers(self):
        trained = [p for p in self.parameters() if p.requires_grad][::-1]  # not in the model's order
        return self.optimizer([{"params": [p for p in trained if (p.dim() > 1) == wide]} for wide in (True, False)])

    def on_train_start(self):
        self.states["start"] = self.whole_state()

    def on_save_checkpoint(self, checkpoint):
        self.states[self.global_step] = self.whole_state()

    def whole_state(self):
        """Return the weights, the optimizer's state and the replicated slow state, gathered within the worker."""
        engine, found = getattr(self.trainer.strategy, "engine", None), {"weights": {}, "optimizer": {}, "slow": {}}
        (optimizer,) = self.trainer.optimizers
        for index, p in enumerate(p for group in optimizer.param_groups for p in group["params"]):
            found["weights"][index], found["optimizer"][index] = p.detach(), optimizer.state.get(p, {})
            if engine:
                state = engine.runtimes[0].state.get(p, {})
                outer = state.get("outer", {})
                slow = state.get("anchor"), outer.get("momentum", outer.get("momentum_buffer"))
                found["slow"][index] = [sharded_like(p, shard) for shard in slow]
        return deepcopy(tree_map_only(DTensor, lambda x: torch.tensor(x.full_tensor().tolist()), found))


def sharded_like(p, shard):
    x = torch.zeros_like(p, dtype=torch.float32)
    if shard is not None:
        getattr(x, "_local_tensor", x).copy_(shard)
    return x


def sharded(algorithm, workers=2, **options):
    return SlowMoModelParallelStrategy(algorithm, workers, sync_timeout=60 * busy(), **options)


def fit(rank, processes, strategy, features=(), optimizer=ADAM, save=None, resume=None, **options):
    """Train for two epochs with clipping, and return the states by step, the validation losses and the warnings."""
    module = LanguageModel(features, optimizer)
    seed = rank // getattr(strategy, "sizes", [1])[-1]  # a tensor-parallel group has one batch
    tokens = torch.randint(WORDS, (BATCHES, 12), generator=torch.Generator().manual_seed(seed))
    saving = [ModelCheckpoint(save, "{step}", save_top_k=-1)] if save else []
    options = {"callbacks": saving, "enable_checkpointing": bool(save), "gradient_clip_val": 1.0} | options
    loaders = DataLoader(tokens, batch_size=None), DataLoader([torch.arange(WORDS)], batch_size=None)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer(processes, strategy, **options).fit(module, *loaders, ckpt_path=resume)
    texts = [f"{warning.category.__name__}: {warning.message}" for warning in caught]
    return module.states | {"end": module.whole_state(), "losses": module.losses, "warnings": "\n".join(texts)}


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
