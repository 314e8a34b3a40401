"""The gradient of ``transformer_tiny`` as one compiled function of a worker's flat weights."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor
from torch.nn import functional as F

from benchmarks.fast_simulation.checks import require
from lightning_slowmo.strategies.simulated import WorkerLoader
from recipes.translation import Translation
from recipes.translation.data import Batches

SETTINGS = {
    "encoder_layers": 1,
    "decoder_layers": 1,
    "encoder_attention_heads": 4,
    "decoder_attention_heads": 4,
    "encoder_normalize_before": True,
    "decoder_normalize_before": True,
    "dropout": 0.0,
    "share_all_embeddings": True,
}
"""fairseq's settings that :class:`_Transformer` implements."""

SIZES = ("encoder_embed_dim", "encoder_ffn_embed_dim")
"""fairseq's settings that may have any value."""

HIDDEN = -1e30
"""The attention score of a masked position."""


class TransformerGradients:
    """Computes each worker's loss and gradient."""

    def __init__(self, module: Translation, workers: int) -> None:
        settings = {name: value for name, value in module.settings.items() if name not in SIZES}
        require(module.architecture == "transformer" and settings == SETTINGS, "model=transformer_tiny")
        self.workers, encoder = workers, module.network.encoder
        shapes = tuple((name, tuple(p.shape)) for name, p in module.network.named_parameters())
        heads = encoder.layers[0].self_attn.num_heads
        self._transformer = _Transformer(shapes, heads, encoder.padding_idx, module.label_smoothing)
        self._positions = encoder.embed_positions.weights.clone()

    def loader(self, batches: Batches) -> WorkerLoader:
        """Return a loader of each worker's source, decoder input and target. It collates a batch only once."""
        iterator = batches.iterator
        dataset, collate = iterator.dataset, iterator.collate_fn

        @cache
        def tokens(*sentences: int) -> tuple[Tensor, ...]:
            batch = collate([dataset[index] for index in sentences])
            return batch["net_input"]["src_tokens"], batch["net_input"]["prev_output_tokens"], batch["target"]

        iterator.dataset, iterator.collate_fn = range(len(dataset)), lambda sentences: tokens(*sentences)
        return WorkerLoader(batches, self.workers)

    @torch.no_grad()
    def __call__(self, weights: Tensor, gradients: Tensor, batches: Sequence[Sequence[Tensor]]) -> Tensor:
        """Write the gradients at ``weights``, both with a row per worker, and return the mean loss."""
        losses = []
        for row, gradient, batch in zip(weights, gradients, batches, strict=True):
            for tokens in batch:
                torch._dynamo.maybe_mark_dynamic(tokens, [0, 1])
            # torch.compile would specialize on a single sentence, which is too rare to repay the compilation.
            write = _compiled(self._transformer) if len(batch[0]) > 1 else self._transformer.write_gradient
            losses.append(write(row.detach(), gradient.detach(), self._positions, *batch))
        return torch.stack(losses).mean()


@cache
def _compiled(transformer: _Transformer) -> Callable[..., Tensor]:
    """Return the compiled ``write_gradient``, which the runs of a process share."""
    # Without the pattern matcher, attention stays in matrix products, which are faster for such short sentences.
    options = {"pattern_matcher": False, "size_asserts": False}
    return torch.compile(transformer.write_gradient, fullgraph=True, options=options)


@dataclass(frozen=True)
class _Transformer:
    """fairseq's pre-norm transformer with one layer on each side, one embedding table and no dropout."""

    shapes: tuple[tuple[str, tuple[int, ...]], ...]
    heads: int
    pad: int
    smoothing: float

    def write_gradient(self, weights: Tensor, gradient: Tensor, *inputs: Tensor) -> Tensor:
        """Write the gradient of :meth:`loss`, and return the loss."""
        found, loss = torch.func.grad_and_value(self.loss)(weights, *inputs)
        gradient.copy_(found)
        return loss

    def loss(self, weights: Tensor, positions: Tensor, source: Tensor, previous: Tensor, target: Tensor) -> Tensor:
        pieces = weights.split([torch.Size(shape).numel() for _, shape in self.shapes])
        named = {name: x.view(shape) for (name, shape), x in zip(self.shapes, pieces, strict=True)}
        table = named["encoder.embed_tokens.weight"]

        def linear(name: str, x: Tensor) -> Tensor:
            return x @ named[f"{name}.weight"].T + named[f"{name}.bias"]

        def norm(name: str, x: Tensor) -> Tensor:
            return F.layer_norm(x, x.shape[-1:], named[f"{name}.weight"], named[f"{name}.bias"])

        def embed(tokens: Tensor) -> Tensor:
            real = tokens != self.pad
            places = real.cumsum(1) * real + self.pad
            return table.shape[1] ** 0.5 * F.embedding(tokens, table, self.pad) + positions[places]

        def attend(name: str, x: Tensor, memory: Tensor, hidden: Tensor) -> Tensor:
            projected = linear(f"{name}.q_proj", x), linear(f"{name}.k_proj", memory), linear(f"{name}.v_proj", memory)
            q, k, v = (each.unflatten(2, (self.heads, -1)).transpose(1, 2) for each in projected)
            scores = (q @ k.mT * q.shape[-1] ** -0.5).masked_fill(hidden, HIDDEN)
            return linear(f"{name}.out_proj", (scores.softmax(-1) @ v).transpose(1, 2).flatten(2))

        def feed_forward(layer: str, x: Tensor) -> Tensor:
            return linear(f"{layer}.fc2", linear(f"{layer}.fc1", norm(f"{layer}.final_layer_norm", x)).relu())

        padding, steps = (source == self.pad)[:, None, None], torch.arange(previous.shape[1])
        layer, x = "encoder.layers.0", embed(source)
        y = norm(f"{layer}.self_attn_layer_norm", x)
        x = x + attend(f"{layer}.self_attn", y, y, padding)
        memory = norm("encoder.layer_norm", x + feed_forward(layer, x))

        layer, x = "decoder.layers.0", embed(previous)
        y = norm(f"{layer}.self_attn_layer_norm", x)
        x = x + attend(f"{layer}.self_attn", y, y, steps > steps[:, None])
        x = x + attend(f"{layer}.encoder_attn", norm(f"{layer}.encoder_attn_layer_norm", x), memory, padding)
        logits = norm("decoder.layer_norm", x + feed_forward(layer, x)) @ table.T

        smoothing = self.smoothing * len(table) / (len(table) - 1)  # fairseq spreads it over the other tokens
        return F.cross_entropy(logits.flatten(0, 1), target.flatten(), ignore_index=self.pad, label_smoothing=smoothing)
