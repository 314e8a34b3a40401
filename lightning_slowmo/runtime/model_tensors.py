"""The tensors of a model that DDP would keep equal, those that it is set to ignore, and the embedding tables."""

import torch
from torch import Tensor
from torch.nn import Embedding, EmbeddingBag, Module
from torch.nn.parameter import is_lazy

from lightning_slowmo.communication.packed_weights import as_stored
from lightning_slowmo.runtime.tensor_names import by_name


def embedding_tables(module: Module) -> set[Tensor]:
    """Return the weights of embedding layers, except those tied to another kind of layer, whose gradient is dense."""
    tables, others = set[Tensor](), set[Tensor]()
    for layer in module.modules():
        for name, p in layer.named_parameters(recurse=False):
            is_table = isinstance(layer, (Embedding, EmbeddingBag)) and name == "weight" and p.is_floating_point()
            (tables if is_table else others).add(p)
    return tables - others


def ignored_names(module: Module) -> set[str]:
    """Return the full names of the tensors that the module, or any module inside it, sets DDP to ignore."""
    attribute = "_ddp_params_and_buffers_to_ignore"
    lists = ((prefix, getattr(part, attribute, ())) for prefix, part in module.named_modules())
    return {f"{prefix}.{name}" if prefix else name for prefix, names in lists for name in names}


def shared_tensors(module: Module) -> dict[str, Tensor]:
    """Return the parameters and persistent buffers of a module by name, except those that DDP is set to ignore.

    Raises:
        ValueError: if a layer such as ``LazyLinear`` is not initialized yet.
    """
    ignored = ignored_names(module)
    for prefix, owner in module.named_modules():
        ignored |= {f"{prefix}.{name}".lstrip(".") for name in getattr(owner, "_non_persistent_buffers_set", ())}
    tensors = (*module.named_parameters(), *module.named_buffers())
    if lazy := next((name for name, t in tensors if is_lazy(t)), None):
        raise ValueError(f"{lazy} has no shape yet: call the model with a batch before training, as for DDP.")
    return as_stored(by_name((name, t) for name, t in tensors if name not in ignored and t.numel()))


def shared_buffers(module: Module) -> dict[str, Tensor]:
    """Return the buffers that DDP would broadcast, by name. These include the non-persistent ones."""
    ignored = ignored_names(module)
    named = ((name, t) for name, t in module.named_buffers() if name not in ignored and not is_lazy(t))
    dense = ((name, t) for name, t in named if t.numel() and t.layout is torch.strided and not t.is_meta)
    return as_stored(by_name(dense))


def ddp_ignored_tensors(module: Module) -> dict[str, Tensor]:
    """Return the tensors that DDP is set to ignore, by name. They stay local to each worker."""
    ignored, named = ignored_names(module), (*module.named_parameters(), *module.named_buffers())
    return as_stored(by_name((name, t) for name, t in named if name in ignored))
