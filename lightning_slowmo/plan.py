"""Estimate each preset's step time on a given network, and recommend a strategy.

``slowmo-plan --params 25.6e6 --step-ms 170 --workers 32 --bandwidth 1gbit`` takes all inputs from the command line;
``torchrun --nproc-per-node 4 -m lightning_slowmo.plan --measure`` measures the missing ones. torch is imported lazily,
so that the command starts quickly.
"""

import argparse
import ast
import json
import os
import pkgutil
import re
from collections.abc import Iterable, Sequence
from typing import Any, Literal

lazy import torch
lazy from tabulate import tabulate
lazy from tqdm import tqdm

from lightning_slowmo.costs.model import (
    _GPUS_PER_NODE,
    _INTERCONNECTS,
    BY_ACCURACY,
    HOOKS,
    IN_BACKGROUND,
    KEPT,
    PEAK,
    RECOMMENDED,
    RESIDUALS,
    Cost,
    _hook_cost,
    costs_on,
    plan,
)
from lightning_slowmo.costs.quantities import bandwidth, count, duration, latency
lazy from lightning_slowmo import compression, presets
lazy from lightning_slowmo.commands import link, sync_cost
lazy from lightning_slowmo.commands.plan_configuration import most_like, plan_of
lazy from lightning_slowmo.communication.interfaces import name_interface
lazy from lightning_slowmo.communication.workers import Workers
lazy from lightning_slowmo.runtime import schedules

LARGE = 1e10
"""Bytes of algorithm state above which the command suggests offloading."""

_GPU_MEMORY = 80e9
"""The bytes of DDP's peak above which the command advises sharding over the GPUs of a node."""

OPTIMIZERS = {"sgd": 4, "adam": 4, "adamw": 4, "muon": 8, "soap": 8, "shampoo": 8, "scion": 8, "other": 8}
"""The bits that ``quantized`` chooses: 4 under elementwise optimizers, and otherwise 8 with error feedback."""

MANY_WORKERS = 32
"""From this many workers on, DDP's best learning rate was too high for local steps in some benchmarks."""

SOURCES = {"gpu": "estimated for a GPU", "cpu": "estimated from measurements on one CPU core"}
"""Where the cost of the syncs' computation comes from, without ``--measure``."""

NEED_WHOLE_TENSORS = (
    *("iso_loco", "choco_sgd", "sparq_sgd", "squarm_sgd"),
    *("apmsqueeze", "sketched_sgd", "sensed_sgd", "dq_sgd"),
)
"""The presets that do not work on shards."""


TWO_BITS = "quantized_2bit"


def two_bits_pay(rows: dict[str, dict[str, float]]) -> bool:
    """Return whether 2 bits save a fifth of the time of 4 bits and of DDP, as they can only where those wait."""
    return TWO_BITS in rows and rows[TWO_BITS]["step"] <= 0.8 * min(rows["quantized"]["step"], rows["ddp"]["step"])


def advise(rows: dict[str, dict[str, float]], elementwise: bool = True) -> tuple[str, str]:
    """Return the most accurate of ``ddp``, ``quantized`` and ``lean`` within a tenth of their fastest, and why.

    ``lean`` is advised only over an elementwise optimizer. Where 2 bits pay, they take the place of ``quantized``, and
    are also named beside ``lean``, with the peaks of both.
    """
    steps = {name: rows[name]["step"] for name in BY_ACCURACY if elementwise or name != RECOMMENDED}
    if two_bits_pay(rows):
        tiled, lean = rows[TWO_BITS], rows[RECOMMENDED]
        saving = f"saves {1 - tiled['step'] / steps['quantized']:.0%} of the time of 4 bits"
        if tiled["step"] <= 1.1 * lean["step"]:
            return TWO_BITS, f"Use {TWO_BITS}, with DDP's settings: it {saving}, and lean would save little more."
        return RECOMMENDED, (
            f"Use {TWO_BITS} if memory is short: it {saving}, with a peak of {tiled['peak'] / 1e9:.3g} GB. Otherwise "
            f"use lean, which is {tiled['step'] / lean['step']:.1f} times as fast and needs {lean['peak'] / 1e9:.3g} "
            "GB. Both take DDP's learning rate."
        )
    fastest = min(steps, key=steps.__getitem__)
    name = next(name for name, step in steps.items() if step <= 1.1 * steps[fastest])
    if name == RECOMMENDED:
        slower = f"takes {steps['quantized'] / steps[name]:.1f} times as long"
        slower += f", or {rows[TWO_BITS]['step'] / steps[name]:.1f} with bits=2" if TWO_BITS in rows else ""
        return name, f"Use {name}, at DDP's learning rate. quantized matches DDP's result more reliably, and {slower}."
    text = "Stay with DDP" if name == "ddp" else "Use quantized, with DDP's settings"
    if not elementwise and (faster := steps[name] / rows[RECOMMENDED]["step"]) > 1.1:
        why = "but is advised only over elementwise optimizers: over Muon it ended well above DDP's loss"
        return name, f"{text}. {RECOMMENDED} would be {faster:.1f} times as fast, {why}."
    if name == fastest == "ddp":
        return name, f"{text}: the others' syncs compute more than they save."
    return name, f"{text}: {fastest if name == 'ddp' else RECOMMENDED} would save less than a tenth of the time."


def written(text: str) -> Any:
    """Parse an algorithm configuration: ``lean``, or ``DiLoCo(24, compressor=Uniform(3), overlap=1)``.

    Raises:
        ValueError: if the text is neither a preset's name nor a call of this package's classes with literal arguments.
    """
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


def own_device(wanted: str | None) -> str:
    """Return the device on which a process of torchrun measures: by default its GPU, if there is one."""
    if wanted == "gpu" and not torch.cuda.is_available():
        raise SystemExit("--measure finds no GPU: leave out --device gpu, or run it where you train.")
    return f"cuda:{os.environ['LOCAL_RANK']}" if wanted != "cpu" and torch.cuda.is_available() else "cpu"


def measure_costs(names: Sequence[str], device: str) -> dict[str, Cost]:
    """Measure the cost of some presets or configurations on a device of this process."""
    progress = tqdm(dict.fromkeys(names), "timing the syncs", leave=False, disable=None)
    return {name: sync_cost.measure_cost(written("allreduce" if name == "ddp" else name), device) for name in progress}


def measure(given: argparse.Namespace) -> int:
    """Collective: fill in missing arguments by timing a step and the links. Return the rank of this process.

    ``given.background`` becomes the bandwidth and latency of transfers that overlap with training, which use gloo.
    """
    device = own_device(getattr(given, "device", None))
    if device != "cpu":
        torch.cuda.set_device(device)  # for a step function's .cuda()
    name_interface()
    torch.distributed.init_process_group()
    workers = Workers.from_world(device=device)
    if given.function:
        factory = pkgutil.resolve_name(given.function)
        model, step = factory()
        given.params = given.params or sum(p.numel() for p in model.parameters() if p.requires_grad)
        given.step = given.step or link.slowest_time(workers, step, device)
    stated = {name: value for name in ("bandwidth", "latency") if (value := getattr(given, name)) is not None}
    given.bandwidth, given.latency = link.measure_link(workers, device)._replace(**stated)
    given.background = link.measure_link(workers, device, background=True)._replace(**stated)._asdict()
    given.workers, rank = given.workers or workers.size, workers.rank
    workers.close()
    torch.distributed.destroy_process_group()
    return rank


def plan_over_both_links(
    given: argparse.Namespace, blocking: dict[str, Any], background: dict[str, Any], **options: Any
) -> dict[str, dict[str, float]]:
    """Return the rows of :func:`plan`, each with the inputs of the path that its preset's messages take."""
    options |= {"sync_every": given.sync_every, "bits": OPTIMIZERS[given.optimizer]}
    overlapped, rows = plan(**background, **options), plan(**blocking, **options)
    rows |= {name: overlapped[name] for name in IN_BACKGROUND}
    if OPTIMIZERS[given.optimizer] != 4:
        del rows[TWO_BITS]
    for name, row in rows.items():
        kept = RESIDUALS if name == "quantized" and OPTIMIZERS[given.optimizer] == 8 else KEPT[name]
        row |= _memory(name, kept, blocking["params"])
    return dict(sorted(rows.items(), key=lambda row: row[1]["step"]))


def _memory(name: str, kept: float, params: float) -> dict[str, float]:
    """Return the bytes of a row's state and of its peak, given its state in float32 copies of the parameters."""
    like = "quantized" if name in HOOKS else name if name in PEAK else "slowmo"
    return {"kept": 4 * kept * params, "peak": 4 * (PEAK[like] - KEPT[like] + kept) * params}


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
    add("--optimizer", type=str.lower, choices=OPTIMIZERS, default="adam",
        help="sgd and adam stand for all elementwise optimizers (default: adam)")  # fmt: skip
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
    kind, model = _device_kind(given), (given.params / given.shards, given.shards > 1, given.step)
    costs = costs_on(kind, *model)
    if not given.measure and not given.algorithm:
        return costs, SOURCES[kind]
    if not given.measure:
        return costs | {own: costs[most_like(written(own))] for own in given.algorithm}, SOURCES[kind]
    device = own_device(given.device)
    for name, cost in measure_costs(shown, device).items():
        if name != "ddp" and (like := most_like(written(name))) in HOOKS:
            # Simulated workers run only its kernels, and on a GPU the plain ones instead of Triton's.
            cost = _hook_cost(like, kind, *model, kernels=cost.per_parameter)
        costs[name] = cost
    estimated = "the buckets of quantized" if kind == "cpu" else "quantized"
    rows = " for the default rows" if given.json and not given.all else ""
    return costs, f"measured on {device}{rows}, with an estimate for {estimated}"


def _for_shards(name: str, text: str) -> str:
    """Return the advice in the terms of a sharded model."""
    text = re.sub(r"\b(quantized|quantized_2bit|lean)\b", r"\1_fsdp", text)
    return text.replace("DDP", "FSDP2's hybrid sharding" if name == "ddp" else "FSDP2")


def _code_of(name: str, sharded: bool, *options: str) -> str:
    """Return the code of a recommended strategy, with further ``options`` for ``lean``."""
    if name == RECOMMENDED and options:
        kind = "SlowMoModelParallelStrategy" if sharded else "SlowMoStrategy"
        return f'lightning_slowmo.{kind}("{name}", {", ".join(options)})'
    if not sharded:
        return f'"{name}"'
    return "ModelParallelStrategy()" if name == "ddp" else f'"{name}_fsdp"'


def _advised_codes(name: str, rows: dict[str, dict[str, float]], sharded: bool) -> list[str]:
    """Return the code of the recommended strategy, after that of 2 bits if those are named beside it."""
    names = dict.fromkeys([TWO_BITS, name] if two_bits_pay(rows) else [name])
    return [_code_of(each, sharded) for each in names]


def _to_copy(codes: Iterable[str]) -> str:
    return "\n".join(f"    Trainer(strategy={code})" for code in codes)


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
    rows = plan_over_both_links(given, blocking, background, costs=costs)
    name, _ = advise(rows, OPTIMIZERS[given.optimizer] == 4)
    return (
        f"{problem}. For {_GPUS_PER_NODE} GPUs per node, --shards {_GPUS_PER_NODE} shows the times and peaks of\n\n"
        f"{_to_copy(_advised_codes(name, rows, True))}\n\n{otherwise}"
    )


def _print_table(rows: dict[str, dict[str, float]], names: Iterable[str]) -> None:
    """Print the estimates of some rows."""
    lines = []
    for name in names:
        step, first, sent, kept, peak = (rows[name][column] for column in ("step", "first", "sent", "kept", "peak"))
        times = f"{1e3 * step:.0f}", f"{1e3 * first:.0f}", f"{rows['ddp']['step'] / step:.1f}"
        lines.append([name, *times, f"{sent / 1e6:.2f}", f"{kept / 1e9:.3g}", f"{peak / 1e9:.3g}"])
    head = "", "ms/step", "at start", "speed-up", "MB sent/step", "state, GB", "peak, GB"
    print(tabulate(lines, head, "plain", disable_numparse=True, stralign="right", colalign=["left"]))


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
    shown = [*(KEPT if given.all else ["ddp", *HOOKS, "slowmo", RECOMMENDED]), *given.algorithm]
    costs, source = find_costs(given, shown)
    rows = plan_over_both_links(given, of_process, in_background, costs=costs)
    first = plan_over_both_links(given, of_process, in_background, at_first=True, costs=costs)
    bits, sharded = OPTIMIZERS[given.optimizer], given.shards > 1
    if sharded:
        rows = {row: found for row, found in rows.items() if row not in NEED_WHOLE_TENSORS}
    name, text = advise(rows, elementwise=bits == 4)
    without_computation: dict[str, Any] = {**of_process, "step": 0.0}
    all_reduce_steps = plan(**without_computation)["allreduce"]["step"] / given.step
    if name == RECOMMENDED and first[name]["step"] > rows["ddp"]["step"]:
        text += " At the start lean is slower than DDP, so keep DDP for short runs."
    if name == RECOMMENDED and inputs["workers"] >= MANY_WORKERS:
        text += " With this many workers, also try half the rate with lean."
    codes = _advised_codes(name, rows, sharded)
    text = _advice_to_shard(given, inputs) + (_for_shards(name, text) if sharded else text)
    for own in given.algorithm:
        path = in_background if written(own).overlap_steps >= 1 else of_process
        rows[own] = plan_of(written(own), **path, cost=costs[own], elementwise=bits == 4)
        first[own] = plan_of(written(own), **path, at_first=True, cost=costs[own], elementwise=bits == 4)
        rows[own] |= _memory(own, max(rows[own]["kept"], first[own]["kept"]), of_process["params"])
    for row, found in rows.items():
        found |= {"first": first[row]["step"], "sent": found["sent"] * given.shards}
    if given.json:
        advice = {"recommended": name, "strategy": codes[-1], "strategies": codes, "bits": bits, "recommendation": text}
        measured = {"background": given.background} if given.background else {}
        estimates = {"interconnect": interconnect, "all_reduce_steps": all_reduce_steps, "predicted": rows}
        print(json.dumps({"inputs": inputs, **measured, **estimates, **advice, "computation": source}, indent=2))
        return
    _print_table(rows, rows if given.all else [row for row in shown if row in rows])
    print(f"\nThe times include the syncs' computation, {source}.")
    precision = "4 bits" if bits == 4 else "8 bits with error feedback"
    print(f"With --optimizer {given.optimizer}, quantized chooses {precision}.")
    print("The model is assumed to have only wide matrices; slowmo-compare counts its tables, vectors and thin ones.")
    if interconnect:
        print(_describe_interconnect(interconnect))
    print("Bandwidth and bytes are those of the link between one worker, which is a node or a site, and the others.")
    print(f"A float32 all-reduce takes {all_reduce_steps:,.{1 if all_reduce_steps >= 1 else 2}f} steps on this link.")
    print(f"\n{text}\n\n{_to_copy(codes)}")
    if name == RECOMMENDED and rows[name]["kept"] > LARGE:
        offloading = _code_of(name, sharded, 'offload_slow_state="cpu"')
        print(
            f"\n{name} keeps {rows[name]['kept'] / 1e9:.0f} GB in addition to weights, gradients and optimizer state. "
            f"With\n{offloading} they move to CPU memory, and the peak is about that of ddp."
        )


if __name__ == "__main__":
    main()
