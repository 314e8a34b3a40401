"""Estimates the step time of any configuration, for ``slowmo-plan --algorithm``."""

import operator
from dataclasses import replace
from statistics import fmean
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from lightning_slowmo.algorithms.all_reduce import AllReduce
from lightning_slowmo.algorithms.quantized import Quantized
from lightning_slowmo.commands.sync_cost import engine_for
from lightning_slowmo.communication.simulated import together
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.costs.model import FREE, RESIDUALS, Cost, _hook_arguments, seconds
from lightning_slowmo.presets import SIMULATED
from lightning_slowmo.quantized.precision import choose_precision
from lightning_slowmo.runtime.schedules import fragment_count, with_constant_period


def try_out(algorithm: Any) -> tuple[float, float]:
    """Measure an algorithm's communication volume and state by training a small model on four simulated workers.

    Returns:
        The bytes that a worker sends per step and parameter, and its state in float32 copies of the model.
    """
    every = getattr(algorithm, "sync_every", 1)
    steps = -(-8 // every) * every  # whole periods

    def train(workers: Workers) -> tuple[float, float]:
        parameters = [torch.nn.Parameter(torch.ones(128, 256)) for _ in range(16)]
        engine = engine_for(algorithm, parameters, workers)
        optimizer = engine.runtimes[0].optimizer
        before = most = 0
        for step in range(2 * steps):
            before = workers.sent if step == steps else before
            for p in parameters:
                p.grad = (2 * workers.rank - 1) * p.detach()
            engine.after_backward()
            optimizer.step()
            engine.after_step()
            kept = [(runtime.state, getattr(runtime, "in_flight", ())) for runtime in engine.replica.all_runtimes()]
            most = max(most, sum(t.nbytes for t in tree_leaves(kept) if isinstance(t, torch.Tensor)))
        count = sum(p.numel() for p in parameters)
        return (workers.sent - before) / steps / count, most / 4 / count

    sent, kept = zip(*together(Workers.simulated(4), train), strict=True)
    return fmean(sent), fmean(kept)


def plan_of(
    algorithm: Any,
    params: float,
    step: float,
    workers: int,
    bandwidth: float,
    latency: float,
    at_first: bool = False,
    cost: Cost = FREE,
    *,
    node_bandwidth: float | None = None,
    elementwise: bool = True,
) -> dict[str, float]:
    """Return the cost model's estimate for any configuration, with its state in float32 copies of the model.

    ``elementwise`` says whether the optimizer is, from which ``Quantized`` chooses its precision.
    """
    if quantized := isinstance(algorithm, Quantized):
        precision = choose_precision(algorithm, elementwise)
        algorithm = replace(algorithm, bits=precision.bits, error_feedback=precision.error_feedback)
    algorithm = with_constant_period(algorithm, at_first)
    (sent, kept), (messages, payloads) = try_out(algorithm), algorithm.messages(workers)
    sent *= params * payloads / algorithm.messages(4)[1]
    every = getattr(getattr(algorithm, "base", None) or algorithm, "sync_every", 1)  # the base exchanges more often
    fragments = fragment_count(every, getattr(algorithm, "fragments", 1))
    between = every // fragments
    if streamed := getattr(algorithm, "streamed", False):
        between, fragments, _ = algorithm.schedule().stage(0, 0)
    computing = step + (cost if workers > 1 else FREE).per_step(params, every, between)
    hook = _hook_arguments(params, sent, workers, node_bandwidth) if quantized else {}
    link = params, workers, bandwidth, latency, fragments, streamed
    return {
        "step": seconds(computing, sent, messages, between, algorithm.overlap_steps, *link, **hook),
        "sent": sent,
        "kept": RESIDUALS if quantized and algorithm.error_feedback else kept,
    }


def most_like(algorithm: Any) -> str:
    """Return the name of the preset that is most like a configuration."""

    def kind(each: Any) -> tuple[type, ...]:
        return type(each), type(getattr(each, "base", None)), type(getattr(each, "compressor", None))

    if isinstance(algorithm, Quantized):
        return "quantized_2bit" if algorithm.bits == 2 else "quantized"
    if isinstance(algorithm, AllReduce) and algorithm.compressor:
        return "dq_sgd"  # which has the same exchange

    def likeness(name: str) -> tuple[bool, ...]:
        return SIMULATED[name] == algorithm, *map(operator.is_, kind(SIMULATED[name]), kind(algorithm), strict=True)

    return max(SIMULATED, key=likeness)
