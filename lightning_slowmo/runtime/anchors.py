"""The global parameters of an outer loop, and the step of its outer optimizer.

A parameter's slow state has them under ``anchor``, and the optimizer's state under ``outer``. In half precision,
``mean`` keeps the float32 digits of an average until its outer step.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import Bucket, bucket_numel, local_tensor, precise, rows_of
from lightning_slowmo.communication.layout import WHOLE, Slices, consecutive, local_numel
from lightning_slowmo.runtime.base import Runtime, learning_rates


def write_average(
    runtime: Runtime, bucket: Bucket, mean: Tensor, keep_digits: bool, slices: Slices | None = None
) -> None:
    """Write an average to the parameters; with ``keep_digits``, keep what rounding loses for the outer step.

    ``slices`` are the rows of the whole sync, in which a large tensor may have several consecutive buckets.
    """
    bucket.write(mean)
    if keep_digits and mean.dtype != bucket.tensors[0].dtype:
        for p, x in zip(bucket.parameters, bucket.pieces(mean), strict=True):
            rows, synced = bucket.slices.get(p, WHOLE), (slices or bucket.slices).get(p, WHOLE)
            if rows == synced:
                runtime.state[p]["mean"] = x.cpu() if runtime._offload else x
                continue
            offset = rows.start - (synced.start or 0)
            if offset == 0:
                runtime.state[p]["mean"] = torch.empty_like(runtime.state[p]["anchor"][synced])
            runtime.state[p]["mean"][offset : offset + len(x)].copy_(x)


def adopt_parameters(runtime: Runtime, slices: Slices) -> None:
    """Make some rows of the parameters the global parameters."""
    if not slices:
        return
    parameters = Bucket([*slices], slices=slices)
    torch._foreach_copy_(runtime.slow_bucket(parameters, "anchor").tensors, parameters.tensors)
    for p in slices:
        runtime.state[p].pop("mean", None)


@torch.no_grad()
def step(runtime: Runtime, outer: Optimizer, slices: Slices, momentum: float | None) -> None:
    """Step the outer optimizer along the pseudo-gradient, and copy the new global parameters to the model.

    In half precision and with offloaded state, the step needs temporary tensors, and goes bucket by bucket. Offloaded
    buckets visit the parameters' device, so the result is the same. Only an unknown optimizer, which may couple its
    tensors, takes them all at once, where its state is.
    """
    needs_temporaries = runtime._offload or any(p.dtype.to_real().itemsize < 4 for p in slices)
    if not needs_temporaries or not type(outer).__module__.startswith(("torch.optim.", "lightning_slowmo.")):
        _step(runtime, outer, slices, momentum, staged=False)
        return
    place_step_counts(runtime, outer)
    for group in runtime.optimizer.param_groups:
        parameters = [p for p in dict.fromkeys(group["params"]) if p in slices]
        if not parameters:
            continue
        # SlowMomentum keeps a group's previous learning rate with the first parameter that it is given.
        rate = runtime.state[parameters[0]].get("outer", {}).get("inner_lr")
        lengths = [local_numel(p, slices[p]) for p in parameters]
        for index, run in enumerate(consecutive(lengths, bucket_numel([parameters]))):  # whatever their dtypes
            bucket = parameters[run.start : run.stop]
            first = runtime.state[bucket[0]].setdefault("outer", {})
            if rate is not None:
                first["inner_lr"] = rate
            _step(runtime, outer, {p: slices[p] for p in bucket}, momentum, staged=runtime._offload)
            if index:
                first.pop("inner_lr", None)


def _step(runtime: Runtime, outer: Optimizer, slices: Slices, momentum: float | None, staged: bool) -> None:
    """Step some rows at once; if ``staged``, on copies of their slow state on the parameters' device."""
    x = {p: rows_of(local_tensor(p), rows) for p, rows in slices.items()}
    anchors = {p: rows_of(runtime.slow_state(p, "anchor"), rows) for p, rows in slices.items()}
    x0 = {p: anchor.to(x[p].device) if staged else anchor for p, anchor in anchors.items()}
    in_place = []
    for p in x:
        mean = runtime.state[p].pop("mean", x[p])
        if mean is x[p] and (mean.dtype, mean.device) == (x0[p].dtype, x0[p].device):
            x0[p].grad = x[p]  # reuses the parameter's memory, which is overwritten below
            in_place.append(p)
        else:  # the workers started from the global parameters rounded to the model's precision
            x0[p].grad = x0[p].to(x[p].dtype).to(x0[p].dtype, copy=True).sub_(mean.to(x0[p]))
    if in_place:
        torch._foreach_neg_([x[p] for p in in_place])
        torch._foreach_add_([x[p] for p in in_place], [x0[p] for p in in_place])
    _set_outer_groups(runtime, outer, x0, momentum)
    outer.state.clear()
    for p, rows in slices.items():
        state = runtime.state[p].setdefault("outer", {})
        state = state if rows == WHOLE else {name: t[rows] for name, t in state.items()}
        outer.state[x0[p]] = state if x0[p] is anchors[p] else _moved(state, x0[p].device)
    outer.step()
    if slices:
        torch._foreach_copy_([*x.values()], [*x0.values()])
    for p, rows in slices.items():
        x0[p].grad = None
        _store(runtime.state[p], rows, outer.state[x0[p]])
        if x0[p] is not anchors[p]:
            anchors[p].copy_(x0[p])
    if staged:  # or the optimizer would keep the last bucket on the device
        outer.state.clear()
        _set_outer_groups(runtime, outer, anchors, momentum)


def _moved(state: Mapping[str, Any], device: torch.device) -> dict[str, Any]:
    """Return an optimizer's state for one parameter on a device. The step count stays where the optimizer put it."""
    return {name: t.to(device) if isinstance(t, Tensor) and name != "step" else t for name, t in state.items()}


def _store(entries: dict[str, Any], rows: slice, stepped: Mapping[str, Any]) -> None:
    """Keep the optimizer's state for some rows in a parameter's slow state, unless it was updated there."""
    anchor, state = entries["anchor"], entries["outer"]
    if stepped is state:
        return
    if rows == WHOLE:
        state |= _moved(stepped, anchor.device)
        return
    for name, t in stepped.items():
        new = name not in state  # SGD has created the momentum of some rows
        if new:
            state[name] = torch.zeros_like(anchor)
        if new or t.device != anchor.device:
            state[name][rows].copy_(t)


def _set_outer_groups(
    runtime: Runtime, outer: Optimizer, anchors: Mapping[Tensor, Tensor], momentum: float | None
) -> None:
    """Give the outer optimizer the inner one's groups, with global parameters, and the momentum if it is given."""
    groups, left = runtime.optimizer.param_groups, dict(anchors)
    rates = runtime.rates + learning_rates(runtime.optimizer)[len(runtime.rates) :]
    for _ in groups[len(outer.param_groups) :]:
        outer.add_param_group({"params": []})
    del outer.param_groups[len(groups) :]
    for group, inner, rate in zip(outer.param_groups, groups, rates, strict=False):
        group["params"], group["inner_lr"] = [left.pop(p) for p in inner["params"] if p in left], rate
        if momentum is not None:
            group["momentum"] = momentum


def match_precision(runtime: Runtime) -> None:
    """Convert loaded global parameters and the outer optimizer's state, if they were saved in another precision."""
    for p, entries in runtime.state.items():
        if "anchor" in entries and (saved := entries["anchor"].dtype) != precise(p.dtype):
            entries["anchor"] = entries["anchor"].to(precise(p.dtype))
            outer = entries.get("outer", {})
            for name, t in outer.items():
                if isinstance(t, Tensor) and t.dtype == saved and name != "step":
                    outer[name] = t.to(precise(p.dtype))


def place_step_counts(runtime: Runtime, outer: Optimizer) -> None:
    """Move loaded step counts to the parameters' device, where capturable and fused optimizers keep them."""
    if outer.defaults.get("capturable") or outer.defaults.get("fused"):
        for p, entries in runtime.state.items():
            if "step" in (state := entries.get("outer", {})):
                state["step"] = state["step"].to(local_tensor(p).device)
