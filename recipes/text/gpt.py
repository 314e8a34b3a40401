"""A small GPT and its LightningModule, sharded with FSDP2 if the strategy has a device mesh."""

import math
from collections.abc import Callable
from typing import Any

import lightning as L
import torch
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.optim import Optimizer

from recipes.training.metrics import batch_weight
from recipes.training.muon import optimizer_of
from recipes.training.schedules import scheduled


class Block(nn.Module):
    """A pre-norm transformer block: causal self-attention, then an MLP.

    Args:
        width: the width of the residual stream.
        heads: the number of attention heads, which must divide ``width``.
    """

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.norms = nn.ModuleList(nn.LayerNorm(width) for _ in range(2))
        self.attend, self.join = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.dense = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))

    def forward(self, hidden: Tensor) -> Tensor:
        """Transform hidden states of shape (batch, length, width)."""
        parts = self.attend(self.norms[0](hidden)).chunk(3, -1)
        query, key, value = (part.unflatten(-1, (self.heads, -1)).transpose(1, 2) for part in parts)
        seen = nn.functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + self.join(seen.transpose(1, 2).flatten(2))
        return hidden + self.dense(self.norms[1](hidden))


class GPT(nn.Module):
    """A decoder-only transformer that maps tokens to next-token logits.

    Radford et al., "Language Models are Unsupervised Multitask Learners", 2019, without dropout. The output layer is
    tied to the token embedding.

    Args:
        vocabulary: the size of the vocabulary.
        length: the maximum context length.
        layers: the number of transformer blocks.
        width: the width of the residual stream.
        heads: the number of attention heads.
    """

    def __init__(self, vocabulary: int, length: int, layers: int, width: int, heads: int) -> None:
        super().__init__()
        self.tokens, self.places = nn.Embedding(vocabulary, width), nn.Embedding(length, width)
        self.blocks = nn.ModuleList(Block(width, heads) for _ in range(layers))
        self.norm = nn.LayerNorm(width)
        for name, parameter in self.named_parameters():
            if parameter.dim() > 1:
                deep = name.endswith(("join.weight", "dense.2.weight"))  # these add to the residual stream
                nn.init.normal_(parameter, std=0.02 / math.sqrt(2 * layers) if deep else 0.02)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return logits of shape (batch, length, vocabulary)."""
        hidden = self.tokens(tokens) + self.places(torch.arange(tokens.shape[1], device=tokens.device))
        for block in self.blocks:
            hidden = block(hidden)
        return nn.functional.linear(self.norm(hidden), self.tokens.weight)


class LanguageModel(L.LightningModule):
    """Trains a GPT. Logs ``train/loss``, ``val/loss`` and ``test/loss``, in nats per token.

    Args:
        optimizer: a function that builds the optimizer from parameters.
        schedule: a function that builds the learning-rate scheduler, see :mod:`recipes.training.schedules`.
        vocabulary: the size of the vocabulary.
        length: the maximum context length.
        layers: the number of transformer blocks.
        width: the width of the residual stream.
        heads: the number of attention heads.
    """

    logged_metrics = ("train/loss", "val/loss", "test/loss")

    def __init__(
        self,
        optimizer: Callable[[Any], Optimizer],
        schedule: Callable[..., Any],
        vocabulary: int = 256,
        length: int = 64,
        layers: int = 2,
        width: int = 64,
        heads: int = 4,
    ) -> None:
        super().__init__()
        self.network = GPT(vocabulary, length, layers, width, heads)
        self.make_optimizer, self.make_schedule = optimizer, schedule
        self.sharded = False

    def configure_model(self) -> None:
        """Shard every block over the processes of this worker, if the strategy shards."""
        if self.device_mesh is None or self.sharded:
            return
        mesh = self.device_mesh["data_parallel"]
        for block in self.network.blocks:
            fully_shard(block, mesh=mesh)
        fully_shard(self.network, mesh=mesh)
        self.sharded = True

    def training_step(self, tokens: Tensor, batch_idx: int) -> Tensor:
        """Return the loss of a batch."""
        loss = self.loss(tokens)
        self.log("train/loss", loss)
        return loss

    def validation_step(self, tokens: Tensor, batch_idx: int) -> None:
        """Log the loss of a batch."""
        self.log(
            "val/loss", self.loss(tokens), sync_dist=True, batch_size=batch_weight(self, len(tokens)), prog_bar=True
        )

    def test_step(self, tokens: Tensor, batch_idx: int) -> None:
        """Log the loss of a batch."""
        self.log("test/loss", self.loss(tokens), sync_dist=True, batch_size=batch_weight(self, len(tokens)))

    def loss(self, tokens: Tensor) -> Tensor:
        """Return the next-token cross-entropy."""
        logits = self.network(tokens[:, :-1])
        return nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())

    def configure_optimizers(self) -> Any:
        """Return the optimizer and a schedule that spans the whole run."""
        optimizer = optimizer_of(self.make_optimizer, self, hidden=self.network.blocks.parameters())
        return scheduled(self.trainer, optimizer, self.make_schedule)
