"""Random pieces of the quantized all-reduce, on which the sets of kernels are compared."""

import random

import torch

from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.quantized.all_reduce import QuantizedAllReduce
from lightning_slowmo.quantized.kernels.groups import GROUP
from lightning_slowmo.quantized.kernels.piece import Placement


def random_case(seed, dtype, bits=4):
    """Return the spans, the placement, the bucket and the words of a random piece with difficult groups or tiles."""
    draw, limits = random.Random(seed), torch.finfo(dtype)
    torch.manual_seed(seed)
    shapes = [(), (5,), (700,), (8, 8), (3, 3), (5, 3, 3, 7), (40, 64), (67, 61), (1, 70), (12, 16)]
    parameters = [torch.empty(shape) for shape in draw.choices(shapes, k=draw.choice([1, 2, 4, 9, 40]))]
    if bits == 2:
        tiled = [(64, 64), (128, 192), (70, 131), (65, 8, 3, 3), (2, 64, 68)]
        parameters += map(torch.empty, draw.choices(tiled, k=draw.choice([1, 3])))
    parameters += [torch.empty(draw.randrange(1, 40)) for _ in range(draw.choice([0, 0, 0, 300]))]
    all_reduce = QuantizedAllReduce(Quantized(bits), parameters)
    spans = all_reduce.spans(draw.sample(parameters, len(parameters)))
    spans = all_reduce.by_bits(spans)[0] if bits == 2 else spans
    bucket = (torch.randn(sum(p.numel() for p in parameters) + 1) ** 3).to(dtype)
    offset = draw.choice([0, 0, 1])
    changes = [
        lambda x: x.mul_(0),
        lambda x: x.mul_(limits.tiny),
        lambda x: x.sign_().mul_(limits.max),
        lambda x: x.round_().clamp_(-7, 7).mul_(x.abs()),
        lambda x: x[draw.randrange(GROUP)].fill_(draw.choice([torch.inf, -torch.inf, torch.nan])),
    ]
    for span in spans:
        if span.is_tiled:
            for tile in [tile for band in span.of(bucket[offset:]) for tile in band][1::2]:
                draw.choice(changes)(draw.choice([tile, tile[draw.randrange(GROUP)], tile[:, draw.randrange(GROUP)]]))
        elif span.group is not None:
            for x in span.of(bucket[offset:]).view(-1, GROUP)[1::4]:
                draw.choice(changes)(x)
    sizes = draw.choice([(1, 1), (1, 1, 1), (1,) * 5, (2, 2), (3, 2), (1, 3, 2)])
    worker = draw.randrange(len(sizes))
    place = Placement(sizes, sizes[worker], draw.randrange(min(sizes)), worker)
    return spans, place, bucket, offset, all_reduce.draw(seed, worker, torch.device("cpu"))
