"""Full fine-tuning of a pretrained language model, which is downloaded from Hugging Face."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import ClassVar

import torch
from torch import Tensor, nn

from benchmarks.accuracy.problems.modules import OfModule
from benchmarks.accuracy.problems.problem import Measure, Split
from recipes.storage.lines import read_lines

NAME = "distilbert/distilgpt2"

LENGTH, EVALUATED = 16, 256
"""The predicted tokens per sample, and the samples in each of the validation and test splits."""


@dataclass(frozen=True)
class DistilGPT2(OfModule):
    """Fine-tune all 82 million parameters of DistilGPT2, without dropout. Four workers need about 13 GB.

    Attributes:
        path: a text file.
    """

    path: str
    measure: ClassVar[Measure] = Measure("test/cross_entropy", 3, lower=True)

    def data(self, held_out: bool) -> tuple[Split, Split]:
        """Return the splits: disjoint windows of tokens."""
        test, validation, training = _windows(self.path).tensor_split([EVALUATED, 2 * EVALUATED])
        return (training,), (validation if held_out else test,)

    def module(self) -> nn.Module:
        """Return the pretrained model."""
        return _NextToken()

    def loss(self, values: Sequence[Tensor], examples: Split) -> Tensor:
        """Return the sum of the workers' losses, one by one: matrices of this size gain nothing from batching."""
        pairs = zip(zip(*values, strict=True), examples[0], strict=True)
        return torch.stack([self._loss(self._network, model, (tokens,)) for model, tokens in pairs]).sum()


class _NextToken(nn.Module):
    def __init__(self) -> None:
        from transformers import AutoModelForCausalLM

        super().__init__()
        self.model = AutoModelForCausalLM.from_pretrained(NAME)
        self.eval()

    def forward(self, tokens: Tensor) -> Tensor:
        logits = self.model(tokens[:, :-1], use_cache=False).logits
        return nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


@cache
def _windows(path: str) -> Tensor:
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(NAME)
    lines = tokenizer([f"{line}\n" for line in read_lines(Path(path))])["input_ids"]
    windows = torch.tensor([token for line in lines for token in line]).unfold(0, LENGTH + 1, LENGTH + 1)
    return windows[torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))]
