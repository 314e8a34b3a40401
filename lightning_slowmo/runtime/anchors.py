"""The global parameters of an outer loop, and the step of its outer optimizer.

A parameter's slow state has them under ``anchor``, and the optimizer's state under ``outer``. In half precision,
``mean`` keeps the float32 digits of an average until its outer step.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_slowmo.communication.buckets import (
    Bucket,
    local_tensor,
    rows_of,
)
from lightning_slowmo.communication.layout import WHOLE, Slices
from lightning_slowmo.runtime.base import Runtime, learning_rates


def write_average(runtime: Runtime, bucket: Bucket, mean: Tensor, keep_digits: bool) -> None:
    """Write an average to the parameters; with ``keep_digits``, keep what rounding loses for the outer step."""
    bucket.write(mean)
    if keep_digits and mean.dtype != bucket.tensors[0].dtype:
        for p, x in zip(bucket.parameters, bucket.pieces(mean), strict=True):
            runtime.state[p]["mean"] = x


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
    """Step the outer optimizer along the pseudo-gradient, and copy the new global parameters to the model."""
    x = {p: rows_of(local_tensor(p), rows) for p, rows in slices.items()}
    x0 = {p: rows_of(runtime.slow_state(p, "anchor"), rows) for p, rows in slices.items()}
    in_place = []
    for p in x:
        mean = runtime.state[p].pop("mean", x[p])
        if mean is x[p] and (mean.dtype, mean.device) == (x0[p].dtype, x0[p].device):
            x0[p].grad = x[p]  # reuses the parameter's memory, which is overwritten below
            in_place.append(p)
        else:  # the workers started from the global parameters rounded to the model's precision
            x0[p].grad = x0[p].to(x[p].dtype).to(x0[p].dtype) - mean.to(x0[p])
    if in_place:
        torch._foreach_neg_([x[p] for p in in_place])
        torch._foreach_add_([x[p] for p in in_place], [x0[p] for p in in_place])
    _set_outer_groups(runtime, outer, x0, momentum)
    states = {p: runtime.state[p].setdefault("outer", {}) for p in x}
    outer.state.clear()
    for p, rows in slices.items():
        outer.state[x0[p]] = states[p] if rows == WHOLE else {name: t[rows] for name, t in states[p].items()}
    outer.step()
    for p, rows in slices.items():
        x0[p].grad = None
        for name in outer.state[x0[p]].keys() - states[p].keys():  # SGD has created the momentum of some rows
            states[p][name] = torch.zeros_like(runtime.state[p]["anchor"])
            states[p][name][rows] = outer.state[x0[p]][name]
    if x:
        torch._foreach_copy_([*x.values()], [*x0.values()])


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


def place_step_counts(runtime: Runtime, outer: Optimizer) -> None:
    """Move loaded step counts to the parameters' device, where capturable and fused optimizers keep them."""
    if outer.defaults.get("capturable") or outer.defaults.get("fused"):
        for p, entries in runtime.state.items():
            if "step" in (state := entries.get("outer", {})):
                state["step"] = state["step"].to(local_tensor(p).device)
