"""Inner optimizers, each with its numpy reference."""

from functools import partial

import torch

from tests.algorithms import reference

INNER = {
    "sgd": (partial(torch.optim.SGD, lr=0.1), reference.SGD),
    "momentum": (partial(torch.optim.SGD, lr=0.1, momentum=0.9), partial(reference.SGD, 0.9)),
    "nesterov": (partial(torch.optim.SGD, lr=0.1, momentum=0.9, nesterov=True), partial(reference.SGD, 0.9, True)),
    "adam": (partial(torch.optim.Adam, lr=0.1, betas=(0.9, 0.98)), reference.Adam),
    "adamw": (
        partial(torch.optim.AdamW, lr=0.1, betas=(0.9, 0.98), weight_decay=0.1),
        partial(reference.Adam, weight_decay=0.1),
    ),
}
