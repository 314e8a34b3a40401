"""Estimate each preset's step time on a given network, and recommend a strategy.

``slowmo-plan --params 25.6e6 --step-ms 170 --workers 32 --bandwidth 1gbit`` takes all inputs from the command line;
``torchrun --nproc-per-node 4 -m lightning_slowmo.plan --measure`` measures the missing ones. torch is imported lazily,
so that the command starts quickly.
"""

from __future__ import annotations

import argparse
import ast
import json
import operator
import os
import pkgutil
import re
from collections.abc import Iterable, Sequence
from statistics import fmean
from typing import Any, Literal

from lightning_slowmo.costs.model import (
    _GPUS_PER_NODE,
    _INTERCONNECTS,
    BY_ACCURACY,
    FREE,
    IN_BACKGROUND,
    KEPT,
    PEAK,
    RECOMMENDED,
    Cost,
    _hook_arguments,
    _hook_cost,
    _slowdown_of_8_bits,
    costs_on,
    plan,
    seconds,
)
from lightning_slowmo.costs.quantities import bandwidth, count, duration, latency

LARGE = 1e10
"""Bytes of algorithm state above which the command suggests offloading."""

_GPU_MEMORY = 80e9
"""The bytes of DDP's peak above which the command advises sharding over the GPUs of a node."""

_NO_SLOWER = 1.02
"""The step time with 8 bits over that with 4, up to which the command advises 8."""

MANY_WORKERS = 32
"""From this many workers on, DDP's best learning rate was too high for local steps in some benchmarks."""

SOURCES = {"gpu": "estimated for a GPU", "cpu": "as measured on one core of a 2 GHz CPU"}
"""Where the cost of the syncs' computation comes from, without ``--measure``."""

NEED_WHOLE_TENSORS = "iso_loco", "choco_sgd", "sparq_sgd", "squarm_sgd", "apmsqueeze", "sketched_sgd", "sensed_sgd"
"""The presets that do not work on shards."""


def advise(rows: dict[str, dict[str, float]]) -> tuple[str, str]:
    """Return the most accurate of ``ddp``, ``quantized`` and ``lean`` within a tenth of their fastest, and why."""
    steps = {name: rows[name]["step"] for name in BY_ACCURACY if name in rows}
    fastest = min(steps, key=steps.__getitem__)
    name = next(name for name, step in steps.items() if step <= 1.1 * steps[fastest])
    if name == fastest == "ddp":
        return name, f"Stay with DDP: it is faster than {RECOMMENDED}, whose syncs compute more than they save."
    if name == "ddp":
        return name, f"Stay with DDP: {fastest} would save less than a tenth of the time."
    if name == "quantized":
        return name, f"Use quantized, with DDP's settings: {RECOMMENDED} would save less than a tenth of the time."
    text = f"Use {name}, at DDP's learning rate."
    if "quantized" in steps:
        slower = steps["quantized"] / steps[name]
        text += f" quantized matches DDP's result more reliably, and takes {slower:.1f} times as long."
    elif min(row["step"] for row in rows.values()) < 0.99 * steps[name]:
        text += " Faster presets were less accurate."
    return name, text


def written(text: str) -> Any:
    """Parse an algorithm configuration: ``lean``, or ``DiLoCo(24, compressor=Uniform(3), overlap=1)``.

    Raises:
        ValueError: if the text is neither a preset's name nor a call of this package's classes with literal arguments.
    """
    from lightning_slowmo import compression, presets
    from lightning_slowmo.runtime import schedules

    known = vars(compression) | vars(schedules) | vars(presets)

    def value(node: Any) -> Any:
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
            kind = known.get(node.func.id)
            if isinstance(kind, type):
                return kind(*map(value, node.args), **{str(each.arg): value(each.value) for each in node.keywords})
        return ast.literal_eval(node)

    return presets.configuration(value(ast.parse(text, mode="eval").body) if "(" in text else text)


def described(text: str) -> str:
    """Check that :func:`written` can parse a text, and return the text; for use as an argument's ``type``."""
    try:
        written(text)
    except (SyntaxError, TypeError, ValueError) as error:
        raise argparse.ArgumentTypeError(str(error)) from error
    return text


def try_out(algorithm: Any) -> tuple[float, float]:
    """Measure an algorithm's communication volume and state by training a small model on four simulated workers.

    Returns:
        The bytes that a worker sends per step and parameter, and its state in float32 copies of the model.
    """
    import torch
    from torch.utils._pytree import tree_leaves

    from lightning_slowmo.commands.sync_cost import engine_for
    from lightning_slowmo.communication.simulated import together
    from lightning_slowmo.communication.workers import Workers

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
) -> dict[str, float]:
    """Return the estimate of :func:`plan` for any configuration, with its state in float32 copies of the model."""
    from lightning_slowmo.algorithms.quantized import Quantized
    from lightning_slowmo.runtime.schedules import fragment_count, with_constant_period

    algorithm = with_constant_period(algorithm, at_first)
    (sent, kept), (messages, payloads) = try_out(algorithm), algorithm.messages(workers)
    sent *= params * payloads / algorithm.messages(4)[1]
    every = getattr(getattr(algorithm, "base", None) or algorithm, "sync_every", 1)  # the base exchanges more often
    link = params, workers, bandwidth, latency
    between = every // fragment_count(every, getattr(algorithm, "fragments", 1))
    fragments = None
    if getattr(algorithm, "streamed", False):
        between, fragments, _ = algorithm.schedule().stage(0, 0)
    computing = step + (cost if workers > 1 else FREE).per_step(params, every, between)
    hook = _hook_arguments(params, sent, workers, node_bandwidth) if isinstance(algorithm, Quantized) else {}
    return {
        "step": seconds(computing, sent, messages, between, algorithm.overlap_steps, *link, fragments, **hook),
        "sent": sent,
        "kept": kept,
    }


def _most_like(algorithm: Any) -> str:
    """Return the name of the preset that is most like a configuration."""
    from lightning_slowmo.presets import SIMULATED

    def kind(each: Any) -> tuple[type, ...]:
        return type(each), type(getattr(each, "base", None)), type(getattr(each, "compressor", None))

    def likeness(name: str) -> tuple[bool, ...]:
        return SIMULATED[name] == algorithm, *map(operator.is_, kind(SIMULATED[name]), kind(algorithm))

    return max(SIMULATED, key=likeness)


def own_device(wanted: str | None) -> str:
    """Return the device on which a process of torchrun measures: by default its GPU, if there is one."""
    import torch

    if wanted == "gpu" and not torch.cuda.is_available():
        raise SystemExit("--measure finds no GPU: leave out --device gpu, or run it where you train.")
    return f"cuda:{os.environ['LOCAL_RANK']}" if wanted != "cpu" and torch.cuda.is_available() else "cpu"


def measure_costs(names: Sequence[str], device: str) -> dict[str, Cost]:
    """Measure the cost of some presets or configurations on a device of this process."""
    from tqdm import tqdm

    from lightning_slowmo.commands.sync_cost import measure_cost

    progress = tqdm(dict.fromkeys(names), "timing the syncs", leave=False, disable=None)
    return {name: measure_cost(written("allreduce" if name == "ddp" else name), device) for name in progress}


def measure(given: argparse.Namespace) -> int:
    """Collective: fill in missing arguments by timing a step and the links. Return the rank of this process.

    ``given.background`` becomes the bandwidth and latency of transfers that overlap with training, which use gloo.
    """
    import torch
    from torch.distributed import destroy_process_group, init_process_group

    from lightning_slowmo.commands.link import measure_link, slowest_time
    from lightning_slowmo.communication.interfaces import name_interface
    from lightning_slowmo.communication.workers import Workers

    device = own_device(getattr(given, "device", None))
    if device != "cpu":
        torch.cuda.set_device(device)  # for a step function's .cuda()
    name_interface()
    init_process_group()
    workers = Workers.from_world(device=device)
    if given.function:
        factory = pkgutil.resolve_name(given.function)
        model, step = factory()
        given.params = given.params or sum(p.numel() for p in model.parameters() if p.requires_grad)
        given.step = given.step or slowest_time(workers, step, device)
    stated = {name: value for name in ("bandwidth", "latency") if (value := getattr(given, name)) is not None}
    given.bandwidth, given.latency = measure_link(workers, device)._replace(**stated)
    given.background = measure_link(workers, device, background=True)._replace(**stated)._asdict()
    given.workers, rank = given.workers or workers.size, workers.rank
    workers.close()
    destroy_process_group()
    return rank


def plan_over_both_links(
    blocking: dict[str, Any], background: dict[str, Any], **options: Any
) -> dict[str, dict[str, float]]:
    """Return the rows of :func:`plan`, each with the inputs of the path that its preset's messages take."""
    overlapped = plan(**background, **options)
    rows = plan(**blocking, **options) | {name: overlapped[name] for name in IN_BACKGROUND}
    return dict(sorted(rows.items(), key=lambda row: row[1]["step"]))


def parse(arguments: Sequence[str] | None) -> tuple[argparse.ArgumentParser, argparse.Namespace]:
    """Return the parser and its result."""
    parser = argparse.ArgumentParser("slowmo-plan", description="Estimate each strategy's step time on your network.")
    add = parser.add_argument
    add("--params", type=count, help="number of trainable parameters, such as 25.6e6 or 25.6M")
    add("--step-ms", dest="step", type=duration, help="step time of a single worker, such as 170 or 0.17s")
    add("--workers", type=count, help="number of workers: the nodes or sites that the slow links connect")
    add("--shards", type=count, default=1, help="processes that shard each worker's model; memory is per process")
    add("--bandwidth", type=bandwidth,
        help="measured throughput of a worker's link, as iperf3 shows it, and not its nominal rate; "
        "such as 940mbit, 4.1gbit or 12.5MB/s (B is a byte)")  # fmt: skip
    add("--latency", type=latency, help="round-trip time as ping shows it, such as 50us or 0 (default: 0.2ms)")
    add("--interconnect", type=str.lower, choices=_INTERCONNECTS, default="pcie",
        help="what connects the GPUs within a node (default: pcie)")  # fmt: skip
    add("--device", choices=SOURCES, help="what computes the syncs (default: gpu; with --measure, what is there)")
    add("--sync-every", type=count, help="sync interval in steps, for presets whose default is 12 or more")
    add("--algorithm", action="append", default=[], type=described, metavar="TEXT",
        help="a configuration to add, such as 'DiLoCo(24, overlap=1)'; repeatable")  # fmt: skip
    add("--all", action="store_true", help="print all presets")
    add("--json", action="store_true", help="print all presets as JSON")
    add("--measure", action="store_true", help="measure the missing inputs and the syncs' computation; needs torchrun")
    add("--step", dest="function", metavar="MODULE:FUNCTION",
        help="with --measure: a function that returns a model and a training step to time")  # fmt: skip
    parser.set_defaults(background={})
    return parser, parser.parse_args(arguments)


def _device_kind(given: argparse.Namespace) -> Literal["cpu", "gpu"]:
    """Return the kind of device that computes the syncs."""
    device = own_device(given.device) if given.measure else given.device
    return "cpu" if device == "cpu" else "gpu"


def find_costs(given: argparse.Namespace, shown: Sequence[str]) -> tuple[dict[str, Cost], str]:
    """Return the cost of each preset and configuration, and where it comes from. Only shown rows are measured."""
    kind, shards = _device_kind(given), getattr(given, "shards", 1)
    model = getattr(given, "params", 1) / shards, shards > 1
    costs = costs_on(kind, *model)
    if not given.measure:
        return costs | {own: costs[_most_like(written(own))] for own in given.algorithm}, SOURCES[kind]
    device = own_device(given.device)
    for name, cost in measure_costs(shown, device).items():
        if name != "ddp" and _most_like(written(name)) == "quantized":
            # Simulated workers run only its kernels, and on a GPU the plain ones instead of Triton's.
            cost = _hook_cost(kind, *model, kernels=cost.per_parameter if kind == "cpu" else None)
        costs[name] = cost
    estimated = "the buckets of quantized" if kind == "cpu" else "quantized"
    rows = " for the default rows" if given.json and not given.all else ""
    return costs, f"measured on {device}{rows}, with an estimate for {estimated}"


def _for_shards(name: str, text: str) -> tuple[str, str]:
    """Return the code of a recommended strategy for a sharded model, and the advice in its terms."""
    text = re.sub(r"\b(quantized|lean)\b", r"\1_fsdp", text)
    if name == "ddp":
        return "ModelParallelStrategy()", text.replace("DDP", "FSDP2's hybrid sharding")
    return f'"{name}_fsdp"', text.replace("DDP", "FSDP2")


def _advised_bits(
    name: str, inputs: dict[str, Any], costs: dict[str, Cost], device: Literal["cpu", "gpu"]
) -> int | None:
    """Return 8 if they are as fast as 4, and None if the recommended strategy is not ``quantized``."""
    if name != "quantized":
        return None
    return 8 if _slowdown_of_8_bits(inputs, costs, device) <= _NO_SLOWER else 4


def _with_8_bits(sharded: bool) -> str:
    return "QuantizedModelParallelStrategy(bits=8)" if sharded else "QuantizedStrategy(bits=8)"


def _line_to_copy(strategy: str, bits: int | None, sharded: bool) -> str:
    """Return the Trainer's call with the advised setting, given the code of the strategy with its defaults."""
    if bits == 8:
        strategy = f"lightning_slowmo.{_with_8_bits(sharded)}"
    return f"    Trainer(strategy={strategy})"


def _per_process(inputs: dict[str, Any], shards: int) -> dict[str, Any]:
    """Return the inputs of one process, which syncs its shard over its share of the worker's link."""
    return inputs | {"params": inputs["params"] / shards, "bandwidth": inputs["bandwidth"] / shards}


def _interconnect(given: argparse.Namespace) -> str | None:
    """Return the connection over which ``quantized`` exchanges gradients within a node; None if it is not counted."""
    on_nodes_of_gpus = _device_kind(given) == "gpu" and given.workers > 1
    return given.interconnect if on_nodes_of_gpus and given.shards == 1 else None  # FSDP2's is a part of the step


def _describe_interconnect(assumed: str) -> str:
    """Return a sentence with the assumed connection within a node, and the flag for the other one."""
    (name, speed), other = _INTERCONNECTS[assumed], next(each for each in _INTERCONNECTS if each != assumed)
    return (
        f"For quantized, a node is assumed to have {_GPUS_PER_NODE} GPUs on {name} at {speed / 8e9:.0f} GB/s; "
        f"for {_INTERCONNECTS[other][0]}, pass --interconnect {other}."
    )


def _advice_to_shard(given: argparse.Namespace, inputs: dict[str, Any]) -> str:
    """Return the advice that comes first if DDP needs more than a GPU's memory, and otherwise an empty text."""
    peak = 4 * PEAK["ddp"] * given.params
    if given.shards > 1 or _device_kind(given) == "cpu" or peak <= _GPU_MEMORY:
        return ""
    problem = f"Shard this model: DDP's peak of {peak / 1e9:,.0f} GB does not fit a GPU of {_GPU_MEMORY / 1e9:.0f} GB"
    otherwise = "The rest holds only if the whole model fits each of your GPUs.\n"
    if peak > _GPUS_PER_NODE * _GPU_MEMORY:
        return f"{problem}, nor {_GPUS_PER_NODE} of them. Plan again with --shards and a worker's GPUs.\n\n{otherwise}"
    blocking, background = (_per_process(each, _GPUS_PER_NODE) for each in (inputs, inputs | given.background))
    costs = costs_on("gpu", blocking["params"], sharded=True)
    rows = plan_over_both_links(blocking, background, sync_every=given.sync_every, costs=costs)
    name, text = advise(rows)
    strategy, _ = _for_shards(name, text)
    line = _line_to_copy(strategy, _advised_bits(name, blocking, costs, "gpu"), sharded=True)
    return (
        f"{problem}. For {_GPUS_PER_NODE} GPUs per node, --shards {_GPUS_PER_NODE} shows the times and peaks of\n\n"
        f"{line}\n\n{otherwise}"
    )


def _print_table(rows: dict[str, dict[str, float]], names: Iterable[str]) -> None:
    """Print the estimates of some rows."""
    times = f"{'ms/step':>10}{'at start':>10}{'speed-up':>10}"
    print(f"{'':14}{times}{'MB sent/step':>16}{'state, GB':>10}{'peak, GB':>10}")
    for row in names:
        step, sent, begins, more = (rows[row][column] for column in ("step", "sent", "first", "kept"))
        numbers = f"{1e3 * step:10.0f}{1e3 * begins:10.0f}{rows['ddp']['step'] / step:10.1f}{sent / 1e6:16.2f}"
        if len(row) > 13:
            print(row)
        print(f"{row if len(row) < 14 else '':14}{numbers}{more / 1e9:10.3g}{rows[row]['peak'] / 1e9:10.3g}")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command; ``arguments`` default to ``sys.argv``."""
    parser, given = parse(arguments)
    if given.measure and int(os.environ.get("WORLD_SIZE", 1)) < 2:
        parser.error("--measure needs torchrun, with at least 2 processes")
    if given.measure and measure(given) > 0:
        return
    given.latency = 2e-4 if given.latency is None else given.latency
    inputs = {name: getattr(given, name) for name in ("params", "step", "workers", "bandwidth", "latency")}
    if None in inputs.values():
        parser.error("--params, --step-ms, --workers and --bandwidth must be given, or measured with --measure")
    of_process, in_background = (_per_process(each, given.shards) for each in (inputs, inputs | given.background))
    if interconnect := _interconnect(given):
        of_process["node_bandwidth"] = in_background["node_bandwidth"] = _INTERCONNECTS[interconnect][1]
    shown = [*(KEPT if given.all else ["ddp", "quantized", "slowmo", RECOMMENDED]), *given.algorithm]
    costs, source = find_costs(given, shown)
    rows = plan_over_both_links(of_process, in_background, sync_every=given.sync_every, costs=costs)
    first = plan_over_both_links(of_process, in_background, sync_every=given.sync_every, at_first=True, costs=costs)
    if given.shards > 1:
        rows = {row: found for row, found in rows.items() if row not in NEED_WHOLE_TENSORS}
    name, text = advise(rows)
    without_computation: dict[str, Any] = {**of_process, "step": 0.0}
    all_reduce_steps = plan(**without_computation)["allreduce"]["step"] / given.step
    if name == RECOMMENDED and first[name]["step"] > rows["ddp"]["step"]:
        text += " At the start it is slower than DDP, so keep DDP for short runs."
    if name == RECOMMENDED and inputs["workers"] >= MANY_WORKERS:
        text += " With this many workers, also try half the rate."
    strategy, text = _for_shards(name, text) if given.shards > 1 else (f'"{name}"', text)
    bits = _advised_bits(name, of_process, costs, _device_kind(given))
    if bits == 8:
        text += f"\nOn this link 8 bits are as fast as 4, and more accurate: prefer {_with_8_bits(given.shards > 1)}."
    text = _advice_to_shard(given, inputs) + text
    kept = dict(KEPT)  # by the row's name
    for own in given.algorithm:
        path = in_background if written(own).overlap_steps >= 1 else of_process
        rows[own] = plan_of(written(own), **path, cost=costs[own])
        first[own] = plan_of(written(own), **path, at_first=True, cost=costs[own])
        kept[own] = max(rows[own]["kept"], first[own]["kept"])
    for row, found in rows.items():
        found |= {"first": first[row]["step"], "kept": 4 * kept[row] * of_process["params"]}
        found["peak"] = 4 * PEAK.get(row, PEAK["slowmo"] - KEPT["slowmo"] + kept[row]) * of_process["params"]
        found["sent"] *= given.shards
    if given.json:
        advice = {"recommended": name, "strategy": strategy, "bits": bits, "recommendation": text}
        measured = {"background": given.background} if given.background else {}
        estimates = {"interconnect": interconnect, "all_reduce_steps": all_reduce_steps, "predicted": rows}
        print(json.dumps({"inputs": inputs, **measured, **estimates, **advice, "computation": source}, indent=2))
        return
    _print_table(rows, rows if given.all else [row for row in shown if row in rows])
    print(f"\nThe times include the syncs' computation, {source}.")
    if _device_kind(given) == "cpu":
        print("That can be far too high for quantized, with a large model on a fast CPU.")
    if interconnect:
        print(_describe_interconnect(interconnect))
    print("Bandwidth and bytes are those of the link between one worker, which is a node or a site, and the others.")
    print(f"A float32 all-reduce takes {all_reduce_steps:,.{1 if all_reduce_steps >= 1 else 2}f} steps on this link.")
    print(f"\n{text}\n\n{_line_to_copy(strategy, bits, given.shards > 1)}")
    if rows[name]["kept"] > LARGE:
        needs = rows[name]["kept"] / 1e9
        kind = "SlowMoModelParallelStrategy" if given.shards > 1 else "SlowMoStrategy"
        print(
            f"\n{name} keeps {needs:.0f} GB in addition to weights, gradients and optimizer state. With\n"
            f'{kind}("{name}", offload_slow_state="cpu") they move to CPU memory, and the peak is about that of ddp.'
        )


if __name__ == "__main__":
    main()
