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
from collections.abc import Iterable, Sequence
from textwrap import indent
from typing import Any, Literal

lazy import torch
lazy from tabulate import tabulate
lazy from tqdm import tqdm

from lightning_slowmo.commands.plan_tables import TOUCHED, payloads_with_tables, touched_share
from lightning_slowmo.costs.model import (
    _GPUS_PER_NODE,
    _INTERCONNECTS,
    HOOKS,
    IN_BACKGROUND,
    KEPT,
    PEAK,
    RECOMMENDED,
    RESIDUALS,
    SIXTEEN_BITS,
    Cost,
    _hook_cost,
    costs_on,
    in_16_bits,
    plan,
)
from lightning_slowmo.costs.quantities import bandwidth, count, duration, latency, share
from lightning_slowmo.costs.recommendation import advice_to_offload, code_of, explanation, recommend, strategy_of
lazy from lightning_slowmo import compression, presets
lazy from lightning_slowmo.commands import link, sync_cost
lazy from lightning_slowmo.commands.plan_configuration import most_like, plan_of
lazy from lightning_slowmo.communication.interfaces import name_interface
lazy from lightning_slowmo.communication.workers import Workers
lazy from lightning_slowmo.runtime import schedules

_GPU_MEMORY = 80e9
"""The bytes of DDP's peak above which the command advises sharding over the GPUs of a node."""

OPTIMIZERS = {"sgd": 4, "adam": 4, "adamw": 4, "muon": 8, "soap": 8, "shampoo": 8, "scion": 8, "other": 8}
"""The bits that ``quantized`` chooses: 4 under elementwise optimizers, and otherwise 8 with error feedback."""

_FAST_LINK = 25e9
"""The bits per second from which a link is assumed to lie within a data centre, and to have a short round trip."""

SOURCES = {"gpu": "estimated for a GPU", "cpu": "estimated from measurements on one CPU core"}
"""Where the cost of the syncs' computation comes from, without ``--measure``."""

NEED_WHOLE_TENSORS = (
    *("iso_loco", "choco_sgd", "sparq_sgd", "squarm_sgd"),
    *("apmsqueeze", "sketched_sgd", "sensed_sgd", "dq_sgd"),
)
"""The presets that do not work on shards."""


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
    given: argparse.Namespace, blocking: dict[str, Any], background: dict[str, Any], sharded: bool, **options: Any
) -> dict[str, dict[str, float]]:
    """Return the rows of :func:`plan` that the run can take, each with the inputs of the path of its messages."""
    unsupported = [] if _is_elementwise(given) else ["quantized_2bit"]
    if sharded:
        unsupported += [SIXTEEN_BITS, *NEED_WHOLE_TENSORS]  # FSDP2 takes none of DDP's hooks
    options |= {"sync_every": given.sync_every, "bits": OPTIMIZERS[given.optimizer]}
    if given.tables:
        options["touched"] = touched_share(given.tables)
        options["per_parameter"] = payloads_with_tables(given.tables, given.workers, _is_elementwise(given))
    overlapped, rows = plan(**background, **options), plan(**blocking, **options)
    rows |= {name: overlapped[name] for name in IN_BACKGROUND}
    rows = {name: row for name, row in rows.items() if name not in unsupported}
    for name, row in rows.items():
        kept = RESIDUALS if name == "quantized" and not _is_elementwise(given) else KEPT[name]
        row |= _memory(name, kept, blocking["params"])
    return dict(sorted(rows.items(), key=lambda row: row[1]["step"]))


def _is_elementwise(given: argparse.Namespace) -> bool:
    return OPTIMIZERS[given.optimizer] == 4


def _memory(name: str, kept: float, params: float) -> dict[str, float]:
    """Return the bytes of a row's state and of its peak, given its state in float32 copies of the parameters."""
    like = {SIXTEEN_BITS: "ddp", "quantized_2bit": "quantized"}.get(name, name if name in PEAK else "slowmo")
    return {"kept": 4 * kept * params, "peak": 4 * (PEAK[like] - KEPT[like] + kept) * params}


def parse(arguments: Sequence[str] | None) -> tuple[argparse.ArgumentParser, argparse.Namespace]:
    """Return the parser and its result."""
    parser = argparse.ArgumentParser("slowmo-plan", description="Estimate each strategy's step time on your network.")
    add = parser.add_argument
    add("--params", type=count, help="number of trainable parameters, such as 25.6e6 or 25.6M")
    add("--tables", type=share, default=0.0, metavar="SHARE",
        help="share of the parameters in untied embedding tables, such as 0.85 or 85%%")  # fmt: skip
    add("--step-ms", dest="step", type=duration, help="step time of a single worker, such as 170 or 0.17s")
    add("--workers", type=count, help="number of workers: the nodes or sites that the slow links connect")
    add("--shards", type=count, default=1, help="processes that shard each worker's model; memory is per process")
    add("--bandwidth", type=bandwidth,
        help="measured throughput of a worker's link, as iperf3 shows it, and not its nominal rate; "
        "such as 940mbit, 4.1gbit or 12.5MB/s (B is a byte)")  # fmt: skip
    add("--latency", type=latency,
        help="round-trip time as ping shows it, such as 30ms or 0 (default: 0.2ms, and 50us from 25gbit)")  # fmt: skip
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
    kind = _device_kind(given)
    model = given.params / given.shards, given.shards > 1, given.step, touched_share(given.tables)
    costs = costs_on(kind, *model)
    if not given.measure and not given.algorithm:
        return costs, SOURCES[kind]
    if not given.measure:
        return costs | {own: costs[most_like(written(own))] for own in given.algorithm}, SOURCES[kind]
    device = own_device(given.device)
    for name, cost in measure_costs([name for name in shown if name != SIXTEEN_BITS], device).items():
        if name != "ddp" and (like := most_like(written(name))) in HOOKS:
            # Simulated workers run only its kernels, and on a GPU the plain ones instead of Triton's.
            cost = _hook_cost(like, kind, *model, kernels=cost.per_parameter)
        costs[name] = cost
    costs[SIXTEEN_BITS] = in_16_bits(costs["ddp"])
    estimated = "the buckets of quantized" if kind == "cpu" else "quantized"
    rows = " for the default rows" if given.json and not given.all else ""
    return costs, f"measured on {device}{rows}, with an estimate for {estimated}"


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
    costs = costs_on("gpu", blocking["params"], sharded=True, touched=touched_share(given.tables))
    rows = plan_over_both_links(given, blocking, background, sharded=True, costs=costs)
    code = code_of(recommend(rows, _is_elementwise(given)), "gpu", sharded=True)
    return (
        f"{problem}. For {_GPUS_PER_NODE} GPUs per node, --shards {_GPUS_PER_NODE} shows the times and peaks of\n\n"
        f"{indent(code, '    ')}\n\n{otherwise}"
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


def _print_assumptions(given: argparse.Namespace, source: str) -> None:
    """Print what the estimates assume; ``source`` is that of the syncs' computation."""
    print(f"\nThe times include the syncs' computation, {source}, and round trips of {1e3 * given.latency:.3g} ms.")
    precision = "4 bits" if _is_elementwise(given) else "8 bits with error feedback"
    print(f"With --optimizer {given.optimizer}, quantized chooses {precision}.")
    if given.tables:
        print(f"A step of all workers together is assumed to touch {TOUCHED:.0%} of the tables' rows.")
    else:
        print("The model is assumed to have only wide matrices; for untied embedding tables, pass --tables.")
    if given.tables and given.algorithm:
        print("For your own configurations, the bytes count the tables as dense matrices.")
    if interconnect := _interconnect(given):
        print(_describe_interconnect(interconnect))
    print("Bandwidth and bytes are those of the link between one worker, which is a node or a site, and the others.")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command; ``arguments`` default to ``sys.argv``."""
    parser, given = parse(arguments)
    if given.measure and int(os.environ.get("WORLD_SIZE", 1)) < 2:
        parser.error("--measure needs torchrun, with at least 2 processes")
    if given.measure and measure(given) > 0:
        return
    if given.latency is None:
        given.latency = 50e-6 if (given.bandwidth or 0) >= _FAST_LINK else 2e-4
    inputs = {name: getattr(given, name) for name in ("params", "step", "workers", "bandwidth", "latency")}
    if None in inputs.values():
        parser.error("--params, --step-ms, --workers and --bandwidth must be given, or measured with --measure")
    of_process, in_background = (_per_process(each, given.shards) for each in (inputs, inputs | given.background))
    if interconnect := _interconnect(given):
        of_process["node_bandwidth"] = in_background["node_bandwidth"] = _INTERCONNECTS[interconnect][1]
    shown = [*(KEPT if given.all else ["ddp", SIXTEEN_BITS, *HOOKS, "slowmo", RECOMMENDED]), *given.algorithm]
    costs, source = find_costs(given, shown)
    device, elementwise, sharded = _device_kind(given), _is_elementwise(given), given.shards > 1
    rows = plan_over_both_links(given, of_process, in_background, sharded, costs=costs)
    first = plan_over_both_links(given, of_process, in_background, sharded, at_first=True, costs=costs)
    name = recommend(rows, elementwise)
    for own in [text for text in given.algorithm if text not in rows]:
        path = in_background if written(own).overlap_steps >= 1 else of_process
        rows[own] = plan_of(written(own), **path, cost=costs[own], elementwise=elementwise)
        first[own] = plan_of(written(own), **path, at_first=True, cost=costs[own], elementwise=elementwise)
        rows[own] |= _memory(own, max(rows[own]["kept"], first[own]["kept"]), of_process["params"])
    for row, found in rows.items():
        found |= {"first": first[row]["step"], "sent": found["sent"] * given.shards}
    without_computation: dict[str, Any] = {**of_process, "step": 0.0}
    all_reduce_steps = plan(**without_computation)["allreduce"]["step"] / given.step
    text = _advice_to_shard(given, inputs) + explanation(name, rows, given.workers, elementwise, sharded)
    strategy, code = strategy_of(name, device, sharded), code_of(name, device, sharded)
    if given.json:
        measured = {"background": given.background} if given.background else {}
        tables = {"tables": {"share": given.tables, "touched": TOUCHED}} if given.tables else {}
        estimates = {"interconnect": interconnect, "all_reduce_steps": all_reduce_steps, "predicted": rows}
        advice = {"recommended": name, "strategy": strategy, "strategies": [strategy], "code": code}
        notes = {"bits": OPTIMIZERS[given.optimizer], "recommendation": text, "computation": source}
        print(json.dumps({"inputs": inputs, **measured, **tables, **estimates, **advice, **notes}, indent=2))
        return
    _print_table(rows, rows if given.all else [row for row in shown if row in rows])
    _print_assumptions(given, source)
    print(f"A float32 all-reduce takes {all_reduce_steps:,.{1 if all_reduce_steps >= 1 else 2}f} steps on this link.")
    print(f"\n{text}\n\n{indent(code, '    ')}")
    if offloading := advice_to_offload(name, rows, sharded):
        print(f"\n{offloading}")


if __name__ == "__main__":
    main()
