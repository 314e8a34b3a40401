"""Measure the time under stragglers, and the bytes per host, over the number of workers.

    sudo python -m benchmarks.stragglers

Each worker is a process on an emulated host with a link of 1 Gbit/s. For the time, steps sleep for 200 ms, and six
times as long with a probability of 2 %; all strategies get the same stalls. This needs an idle machine. For the bytes,
a host's interface counts what it sends in mid-epoch. Both are extended to 256 workers by computation.
"""

import argparse
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.hosts.network import FAST, Network, running
from benchmarks.hosts.processes import preload
from benchmarks.result_rows import append_row
from benchmarks.stamp import stamp
from benchmarks.stragglers import measure, report
from lightning_slowmo import __version__

TIMED = "ddp", "slowmo", "lean", "sgp", "osgp", "Gossip(overlap=4)", report.SPARSE_SQUARM
COUNTED = "ddp", "slowmo", "lean", "sgp", report.SPARSE_CHOCO, report.SPARSE_SQUARM


def save(results: Mapping[str, Any], kind: str, file: Path) -> None:
    """Write all measurements, and append the rows of those of "time" or of "bytes" beside them."""
    file.write_text(json.dumps(results, indent=1) + "\n")
    for name, curve in report.measured(results, kind).items():
        for workers, value in curve.items():
            row = {"kind": kind, "strategy": name, "workers": workers, "steps": results[kind]["steps"], "value": value}
            append_row(file.with_name("stragglers.jsonl"), row, results[kind].get("seed"))


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, and write measurements.json, stragglers.jsonl, table.md and stragglers.png."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    sizes = "numbers of workers; with none, the measurements in --out are kept"
    parser.add_argument("--time", nargs="*", type=int, default=[4, 16], help=sizes)
    parser.add_argument("--bytes", nargs="*", type=int, default=[4, 16, 32], help=sizes)
    parser.add_argument("--strategies", nargs="+", help="presets or configurations, instead of the published rows")
    parser.add_argument("--steps", type=int, default=120, help="the steps that count")
    parser.add_argument("--seed", type=int, default=0, help="seed of the stalls")
    parser.add_argument("--out", type=Path, default=Path("outputs/stragglers"))
    given = parser.parse_args(arguments)
    file = given.out / "measurements.json"
    results = json.loads(file.read_text()) if file.exists() else {}
    given.out.mkdir(parents=True, exist_ok=True)
    if given.time or given.bytes:
        preload("benchmarks.hosts.preload")
        with running(Network(1, FAST)):  # fails at once if this machine cannot emulate hosts
            pass
    if given.bytes:
        counts = {n: measure.bytes_per_step(given.strategies or COUNTED, n, given.steps) for n in given.bytes}
        results["bytes"] = {"version": __version__, "steps": given.steps, "by_workers": counts}
        save(results, "bytes", file)
    if given.time:
        names = given.strategies or TIMED
        ratios = {n: measure.time_under_stalls(names, n, given.steps, given.seed) for n in given.time}
        results["time"] = {"version": __version__, "steps": given.steps, "seed": given.seed, "by_workers": ratios}
        save(results, "time", file)
    if missing := {"time", "bytes"} - results.keys():
        parser.exit(message=f"The report needs --{min(missing)}, too. The measurements so far are in {file}.\n")
    curves = report.computed(results)
    versions = (each.get("version", "of an unknown version") for each in results.values())
    table = report.markdown(results, *curves) + stamp(versions)
    (given.out / "table.md").write_text(table)
    report.draw(results, *curves, given.out / "stragglers.png")
    print(table)


if __name__ == "__main__":
    main()
