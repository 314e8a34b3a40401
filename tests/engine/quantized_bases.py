"""Ways to store a frozen matrix in few bits."""

import pytest
import torch
from torch import nn


def nf4(x):
    pytest.importorskip("torchao")
    from torchao.quantization import to_nf4

    return to_nf4(x, 64, 16)


def int8_subclass(x):
    pytest.importorskip("torchao")
    from torchao.quantization import Int8WeightOnlyConfig, quantize_

    layer = nn.Linear(*x.shape)
    layer.weight.data = x
    quantize_(layer, Int8WeightOnlyConfig())
    return layer.weight.detach()


QUANTIZERS = {
    "uint8": lambda x: x.mul(40).abs().to(torch.uint8).view(-1, 1),
    "float8": lambda x: x.to(torch.float8_e4m3fn),
    "bfloat16": torch.Tensor.bfloat16,
    "nf4": nf4,
    "int8 subclass": int8_subclass,
}
