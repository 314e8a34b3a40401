"""Train CIFAR-10 from start to finish over a slow link with each method, and plot the accuracy over the minutes.

    sudo python -m benchmarks.race --data data/cifar10-jpeg

Two hosts of :mod:`benchmarks.hosts.network`, with a core each, train with the Trainer.

1. DDP and the other libraries' methods get the same number of short trials, which train a narrower network on a fast
   link and are scored on held-out training images. This package's strategies and the float16 hook take DDP's rate.
2. Each method then trains for the same epochs with each seed. The link does not change the result, so the first seed is
   timed on the first link, the second on the second, and further seeds train on a fast link. Timed runs need an idle
   machine. The clock runs from the launch of the processes, whose Python has imported torch and Lightning, until the
   final model has been tested. It includes the start-up, a validation on all test images after each epoch, and the
   final average. The last test averages six shifted and mirrored views of each image.

Writes table.md, race.png, a row per run in race.jsonl, and measurements.json. A repeated command takes finished runs
from that file, so delete it after a change to an algorithm.
"""

import argparse
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from itertools import zip_longest
from pathlib import Path
from typing import Any

from tqdm import tqdm

from benchmarks.hosts import torchft_peer
from benchmarks.hosts.network import FAST, Network, running
from benchmarks.race.report import Result, draw, table, trials_table
from benchmarks.race.training import METHODS, Point, Run, train
from benchmarks.result_rows import append_row
from benchmarks.stamp import stamp
from benchmarks.trade_off.methods import ALONE, DEFAULT
from benchmarks.trade_off.search import tune
from benchmarks.trade_off.tasks import HELD_OUT, ImageTask
from lightning_slowmo.costs.quantities import bandwidth, count
from recipes.training.job import versions

HOSTS, TUNING_SEED = 2, 101

AT_DDP_RATE = "quantized", "lean", "lean, every 2", "slowmo", "slowmo, streaming", "ddp, float16"
"""The methods that take DDP's best learning rate, as after a change of the flag alone."""


@dataclass(frozen=True)
class Measurements:
    """The runs on some hosts, each of which is trained only once.

    Attributes:
        network: the hosts.
        data: the folder with the saved images.
        source: the name of these images.
        file: the JSON file with all finished runs.
    """

    network: Network
    data: Path
    source: str
    file: Path

    def finished(self) -> list[dict[str, Any]]:
        """Return the settings, versions and points of each finished run."""
        return json.loads(self.file.read_text()) if self.file.exists() else []

    def points(self, run: Run) -> list[Point]:
        """Return the validations of a run, and train it unless the file has them. An untimed run may be of any link."""
        finished = self.finished()
        settings = asdict(run) | {"data": self.source}
        for entry in finished:
            if entry["run"] | ({"rate": FAST} if run.rate == FAST else {}) == settings:
                return [Point(**point) for point in entry["points"]]
        points = train(run, self.network, self.data)
        finished.append({"run": settings, "versions": versions(), "points": [point._asdict() for point in points]})
        self.file.write_text("[\n" + ",\n".join(map(json.dumps, finished)) + "\n]\n")
        row = points[-1]._asdict() | settings | {"curve": finished[-1]["points"]}
        append_row(self.file.with_name("race.jsonl"), {"strategy": row.pop("method"), **row}, run.seed)
        result = f"{points[-1].accuracy:.1f} % in {points[-1].seconds:.0f} s"
        tqdm.write(f"{run.method} ({run.variant}) at {run.lr:.2g}, {run.epochs} epochs: {result}")
        return points

    def trials(self, run: Run, number: int) -> dict[tuple[str, float], float]:
        """Return the held-out accuracy of trials with the size of a run, by variant and learning rate."""
        trial = replace(run, rate=FAST, seed=TUNING_SEED, held_out=True)

        def accuracy(variant: str, lr: float) -> float:
            return self.points(replace(trial, variant=variant, lr=lr))[-1].accuracy

        return tune(accuracy, METHODS[run.method].variants, run.lr, number)


def race(measurements: Measurements, given: argparse.Namespace) -> dict[str, Result]:
    """Tune the methods, and then train each with every seed."""
    first = Run(ALONE, DEFAULT, given.lr, given.epochs, given.batch, given.width, FAST, given.seeds[0])
    tuned = [(first, {})] if given.rate else []
    for name in tqdm(given.methods, desc="tuning", unit="method"):
        leader = "ddp" if name in AT_DDP_RATE and not given.own_rates else name
        short = replace(first, method=leader, epochs=given.trial_epochs, width=given.trial_width)
        trials = measurements.trials(short, given.trials)
        variant, lr = max(trials, key=trials.__getitem__)
        tuned.append((replace(first, method=name, variant=variant, lr=lr), trials if leader == name else {}))
    results = {}
    for run, trials in tqdm(tuned, desc="racing", unit="method"):
        links = zip_longest(given.seeds, given.rate, fillvalue=FAST)
        runs = [replace(run, seed=seed, rate=rate) for seed, rate in links]
        results[run.method] = Result({each: measurements.points(each) for each in runs}, trials)
    return results


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse and validate the command line."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.race", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, methods = parser.add_argument, [name for name in reversed(METHODS) if name != ALONE]
    add("--data", type=Path, help="CIFAR-10 as a folder or an archive; synthetic images by default")
    usual = [name for name in methods if name != "torchft"]  # which has to be built from source
    add("--methods", nargs="+", choices=methods, default=usual, metavar="NAME", help="; ".join(methods))
    add("--rate", nargs="*", type=bandwidth, default=[1e8, 2.5e7], help="timed links, if any (default: 100mbit 25mbit)")
    add("--epochs", type=count, default=6, help="length of the race (default: %(default)s)")
    add("--batch", type=count, default=128, help="batch size per host (default: %(default)s)")
    add("--width", type=count, default=64, help="channels of the network's first stage (default: %(default)s)")
    add("--lr", type=float, default=0.4, help="peak learning rate of each method's first trial (default: %(default)s)")
    add("--trials", type=count, default=5, help="trials per method (default: %(default)s)")
    add("--trial-epochs", type=count, default=2, help="length of a trial (default: %(default)s)")
    add("--trial-width", type=count, default=16, help="--width of a trial (default: %(default)s)")
    add("--own-rates", action="store_true", help="tune every method's learning rate, instead of taking DDP's")
    add("--seeds", "--seed", nargs="+", type=int, default=[1, 2, 3], help="at least one per link (default: 1 2 3)")
    add("--out", type=Path, default=Path("outputs/race"), help="output folder (default: %(default)s)")
    given = parser.parse_args(arguments)
    if len(given.rate) > len(given.seeds):
        parser.error("Each link times one seed: give more --seeds, or fewer links with --rate.")
    if given.lr <= 0:
        parser.error("--lr must be above 0.")
    if given.data and not given.data.exists():
        parser.error(f"{given.data} does not exist.")
    if "torchft" in given.methods and not torchft_peer.installed():
        parser.error(f"{torchft_peer.MISSING}, or leave it out of --methods.")
    return given


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the race, and write its report."""
    given, network = parse(arguments), Network(HOSTS, FAST)
    given.out.mkdir(parents=True, exist_ok=True)
    with running(network) as folder:
        (folder / HELD_OUT).mkdir()
        ImageTask(given.data).save(folder)
        source = given.data.name if given.data else "synthetic"
        measurements = Measurements(network, folder, source, given.out / "measurements.json")
        results = race(measurements, given)
    measured_by = stamp(entry["versions"]["lightning_slowmo"] for entry in measurements.finished())
    report = f"{table(results, given.rate)}\n{trials_table(results)}{measured_by}"
    (given.out / "table.md").write_text(report)
    if given.rate:
        draw(results, given.rate, given.out / "race.png")
    print(report)


if __name__ == "__main__":
    main()
