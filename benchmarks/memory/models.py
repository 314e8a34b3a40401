"""The models of the memory benchmark. A batch is a seed."""

from typing import Any

import lightning as L
import torch
from torch import Tensor, nn

from benchmarks.compute.launches import gpt2

LORA_RANK = 16

with torch.device("meta"):  # before any emulated GPU starts, which would count these tensors as its own
    _GPT2_SHAPES = [p.shape for p in gpt2().parameters()]


class RandomGradients(torch.autograd.Function):
    """A loss that needs no activations, and gives a parameter a random gradient."""

    @staticmethod
    def forward(ctx: Any, p: Tensor) -> Tensor:
        ctx.save_for_backward(p)
        return p.new_zeros(())

    @staticmethod
    def backward(ctx: Any, _: Tensor) -> Tensor:
        (p,) = ctx.saved_tensors
        if p.is_cuda:  # the emulated GPU has no values
            return torch.empty_like(p)
        return torch.randn(*p.shape[:-1], 1, dtype=p.dtype) * torch.randn(p.shape[-1], dtype=p.dtype)


class Shapes(L.LightningModule):
    """The parameters of GPT-2, with every dimension divided by ``shrink``; with ``lora``, frozen beside adapters."""

    def __init__(self, shrink: int, lora: bool) -> None:
        super().__init__()
        shapes = [[size // shrink for size in shape] for shape in _GPT2_SHAPES]
        self.weights = nn.ParameterList(nn.Parameter(torch.full(shape, 0.01), not lora) for shape in shapes)
        adapted = [shape for shape in shapes[2:] if lora and len(shape) == 2]
        self.adapters = nn.ParameterList(torch.zeros(LORA_RANK, size) for shape in adapted for size in shape)

    def training_step(self, seed: int) -> Any:
        torch.default_generator.manual_seed(1000 * self.global_rank + seed)
        return sum(RandomGradients.apply(p) for p in self.parameters() if p.requires_grad)

    def validation_step(self, seed: int) -> None:
        pass

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.parameters(), 1e-3, fused=True)


class QLoRA(L.LightningModule):
    """The pretrained GPT-2 in 4 bits, from bitsandbytes, with LoRA on its linear layers; it trains on random tokens."""

    def __init__(self) -> None:
        from peft import LoraConfig, get_peft_model
        from transformers import AutoModelForCausalLM, BitsAndBytesConfig

        super().__init__()
        torch.manual_seed(0)
        config = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
        base = AutoModelForCausalLM.from_pretrained("openai-community/gpt2", quantization_config=config)
        self.model = get_peft_model(base, LoraConfig(r=LORA_RANK, target_modules="all-linear")).train()
        self.strict_loading = False  # bitsandbytes saves its scales under keys that it does not load

    def training_step(self, seed: int) -> Any:
        torch.manual_seed(1000 * self.global_rank + seed)
        tokens = torch.randint(50257, (1, 8))
        return self.model(tokens, labels=tokens).loss

    def validation_step(self, seed: int) -> None:
        self.training_step(seed)

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.parameters(), 1e-4)
