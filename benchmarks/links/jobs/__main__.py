r"""Time whole fine-tuning jobs over a slow link: the start, the steps, an evaluation, a save, the end and a resume.

    sudo python -m benchmarks.links.jobs --lora --strategies alone ddp ddp_fp16 quantized lean
    sudo python -m benchmarks.links.jobs --rate 1gbit --steps 8 --resume --loops transformers lightning fabric

Two emulated hosts with one core each train in float32 with AdamW, in new processes for each job. The clock starts when
both have loaded the model and joined the process group, and stops when the loop returns. The start lasts until the
first forward pass. A resume is the start of a second job, from the first one's checkpoint. Under the strategy "alone",
the hosts train side by side without any communication.

Each phase has the seconds of the slower host, and the bytes of both. The loss is measured after the job, on the last
sequences of the text. For steady times, put ``LD_PRELOAD=libtcmalloc_minimal.so.4`` before ``python``.
"""

import argparse
import shutil
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import fmean

from tqdm import tqdm

from benchmarks.hosts.network import Network, running
from benchmarks.hosts.processes import preload
from benchmarks.hosts.training import Hosts
from benchmarks.links.fine_tuning import HOSTS, LENGTH, Run, load_examples
from benchmarks.links.jobs.job import ALONE, PHASES, Job
from benchmarks.links.jobs.loops import LOOPS, run_job
from benchmarks.links.transformers_trainer import TEXT, allocator, download
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import Row, add_out_argument, append_row
from lightning_slowmo.costs.quantities import bandwidth, count
from lightning_slowmo.plan import described

FEWEST_STEPS = 5
"""The steps in which an evaluation, a save and the end each follow a step of their own."""


def measure(hosts: Hosts, job: Job) -> Row:
    """Run a job in new processes, and return its phases, its whole time and its loss."""
    rows = hosts.run(run_job, job, limit=1200 + 120 * job.run.steps)
    phases = [phase for phase in PHASES if f"{phase}_seconds" in rows[0]]
    row = {f"{phase}_seconds": max(each[f"{phase}_seconds"] for each in rows) for phase in phases}
    row |= {f"{phase}_bytes": sum(each[f"{phase}_bytes"] for each in rows) for phase in phases}
    row["seconds"] = max(sum(each[f"{phase}_seconds"] for phase in phases) for each in rows)
    return row if job.resumes else row | {"loss": fmean(each["loss"] for each in rows)}


def print_phases(rows: Sequence[Row], phases: Sequence[str]) -> None:
    """Print a line for each job."""
    with printed_table(["loop", "strategy"], [*(f"{each}, s" for each in phases), "whole job, s", "loss"]) as print_row:
        for row in rows:
            seconds = (f"{row[f'{phase}_seconds']:.2f}" for phase in phases)
            print_row(row["loop"], row["strategy"], *seconds, f"{row['seconds']:.1f}", f"{row['loss']:.4f}")


def strategy(text: str) -> str:
    """Check a value of ``--strategies``, and return it."""
    return text if text in (ALONE, "ddp", "ddp_fp16", "quantized") else described(text)


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--model", default="HuggingFaceTB/SmolLM2-135M", help="a causal language model's name or folder")
    add("--lora", action="store_true", help="train only adapters of rank 8 on all linear layers")
    add("--differing", action="store_true", help="change one element of each parameter on the second host")
    add("--resume", action="store_true", help="also time a resume")
    add("--text", type=Path, default=TEXT, help="a text file")
    add("--steps", type=count, default=48)
    add("--batch", type=count, default=4, help=f"sequences of {LENGTH} tokens per host and step")
    add("--held-out", type=count, default=64, help="sequences that are only evaluated")
    add("--learning-rate", type=float, help="default: 1e-3 with --lora, and otherwise 1e-4")
    add("--seed", type=int, default=1)
    add("--rate", type=bandwidth, default="100mbit", help="bandwidth of the link (default: %(default)s)")
    add("--loops", nargs="+", choices=LOOPS, default=["transformers"])
    add("--strategies", nargs="+", type=strategy, default=["ddp", "quantized", "lean"], metavar="STRATEGY",
        help="alone, ddp, ddp_fp16, quantized, a preset, or a configuration such as 'Lean(overlap=0)'")  # fmt: skip
    add_out_argument(parser, "jobs")
    given = parser.parse_args(arguments, argparse.Namespace(float32=True))
    if given.steps < FEWEST_STEPS or given.held_out < HOSTS:
        parser.error(f"give at least {FEWEST_STEPS} steps, and hold out at least {HOSTS} sequences")
    if "ddp_fp16" in given.strategies and given.loops != ["transformers"]:
        parser.error("ddp_fp16 runs only with --loops transformers")
    given.learning_rate = given.learning_rate or (1e-3 if given.lora else 1e-4)
    return given


def main(arguments: Sequence[str] | None = None) -> None:
    """Append each job's row as it ends, and then print a table."""
    given, rows = parse(arguments), []
    network = Network(HOSTS, given.rate)
    names = "model", "lora", "differing", "rate", "steps", "batch", "held_out"
    setting = {name: vars(given)[name] for name in names} | {"text": given.text.name, "lr": given.learning_rate}
    preload("benchmarks.links.jobs.preload")
    with running(network) as folder:
        download(given, folder)
        if len(load_examples(folder)) < given.held_out + HOSTS * given.batch:
            raise SystemExit(f"error: {given.text} is too short for a batch on each host; hold out fewer sequences.")
        hosts, out = Hosts(HOSTS, network, own_cores=True), folder / "checkpoints"
        for loop, name in tqdm([*product(given.loops, given.strategies)], "jobs", leave=False, disable=None):
            run = Run(folder, name, given.steps, given.learning_rate, given.seed)
            job = Job(run, loop, out, given.batch, given.held_out, given.lora, given.differing)
            row = {"loop": loop, "strategy": name, **measure(hosts, job)}
            if given.resume:
                resumed = measure(hosts, replace(job, resumes=True))
                row |= {f"resume_{unit}": resumed[f"start_{unit}"] for unit in ("seconds", "bytes")}
            shutil.rmtree(out)
            rows.append(append_row(given.out, row | setting | {"allocator": allocator()}, given.seed))
    print_phases(rows, [*PHASES, "resume"] if given.resume else PHASES)


if __name__ == "__main__":
    main()
