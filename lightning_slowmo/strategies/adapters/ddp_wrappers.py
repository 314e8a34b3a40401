"""Finds the models and the DDP wrappers of a plain training loop."""

from collections.abc import Iterable, Sequence

from torch.nn import Module, ModuleDict, ModuleList
from torch.nn.parallel import DistributedDataParallel

FIRST_BACKWARD_DONE = "_static_graph_delay_allreduce_enqueued"
"""The attribute in which DDP records the first backward pass of a static graph."""


def as_models(given: Module | Sequence[Module]) -> list[Module]:
    """Return one model or several as a list, without the wrappers of ``torch.compile``.

    Raises:
        TypeError: if they are no modules.
    """
    models = [*given] if isinstance(given, Sequence) and not isinstance(given, Module) else [given]
    if not models or not all(isinstance(model, Module) for model in models):
        raise TypeError(f"model must be a torch.nn.Module or a list of them, got a {type(given).__name__}.")
    return [getattr(model, "_orig_mod", model) for model in models]


def wrappers_in(models: Iterable[Module]) -> list[DistributedDataParallel]:
    """Return the DDP wrappers among some models and their submodules."""
    return [part for model in models for part in model.modules() if isinstance(part, DistributedDataParallel)]


def outside_ddp(models: Sequence[Module]) -> list[Module]:
    """Return the models that have trainable parameters which no DDP wrapper holds."""
    wrapped = {p for wrapper in wrappers_in(models) for p in wrapper.parameters()}
    return [model for model in models if any(p.requires_grad and p not in wrapped for p in model.parameters())]


def reset_reducer(wrapper: DistributedDataParallel) -> None:
    """Let a wrapper of all processes forget its order of buckets, and the backward passes of a static graph."""
    setattr(wrapper, FIRST_BACKWARD_DONE, False)
    wrapper.__setstate__(wrapper.__getstate__())


def called_modules(models: Iterable[Module]) -> list[Module]:
    """Return the modules whose forward pass a loop calls: the models, a container's members, and any DDP wrapper."""
    called = []
    for model in models:
        if type(model) in (ModuleList, ModuleDict):
            called += called_modules(model.children())
        else:
            called += [getattr(model, "_orig_mod", model), *wrappers_in([model])]
    return [*dict.fromkeys(called)]
