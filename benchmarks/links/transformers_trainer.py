r"""Fine-tune a language model with transformers' Trainer over a slow link: DDP, its hooks, and our strategies.

    sudo python -m benchmarks.links.transformers_trainer
    sudo python -m benchmarks.links.transformers_trainer --model HuggingFaceTB/SmolLM2-135M --float32 --rate 1gbit \
        --strategies all --rounds 5 --steps 4

Two emulated hosts with one core each train all parameters with AdamW. Each run has new processes, so that it inherits
no memory from another. Without ``--rate``, a first run without an all-reduce times a step, and the link's rate is set
so that DDP's all-reduce takes five such steps.

Without ``--rounds``, each strategy trains once. The time is that of all training steps, without the start and the
evaluation. The loss is on the last fifth of the text, which is held out.

With ``--rounds``, only steps are timed. The strategies take turns, in the reverse order in every second round. A run
warms up for three steps, and with local steps for another period, or for two if its syncs block. It is then timed for
``--steps``, rounded up to whole periods, without the final average.

glibc's allocator returns the freed gradients to the system in some runs and not in others, which changes a step's time
by its page faults. For steady times, put ``LD_PRELOAD=libtcmalloc_minimal.so.4`` before ``python``.
"""

import argparse
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean, median
from typing import Any

import torch
import transformers
from tqdm import tqdm

from benchmarks.hosts.network import FAST, Network, running
from benchmarks.hosts.processes import preload
from benchmarks.hosts.training import Hosts
from benchmarks.links.fine_tuning import BATCH, EVERY_STEP, HOSTS, LENGTH, Run, evaluate, time_steps, train
from benchmarks.links.periods import step_seconds_by_period
from benchmarks.printed_table import printed_table
from benchmarks.result_rows import Row, append_row, grouped
from lightning_slowmo.costs.quantities import bandwidth, count
from lightning_slowmo.plan import described

TEXT = Path(__file__).parents[2] / "recipes" / "text" / "coriolanus.txt"
STEPS_PER_ALL_REDUCE, CALIBRATION_STEPS = 5, 3

ALL = "no_all_reduce", "ddp", "ddp_fp16", "ddp_powersgd", "quantized", "lean", "slowmo"


def download(given: argparse.Namespace, folder: Path) -> int:
    """Store the model and the tokens in a folder, since the hosts reach only each other. Return the model's bytes."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(given.model)
    tokens = tokenizer(given.text.read_text(encoding="utf-8"), verbose=False)["input_ids"]
    if len(tokens) < (fewest := 5 * HOSTS * given.batch * LENGTH):
        raise SystemExit(f"error: {given.text} has {len(tokens)} tokens; give a text of at least {fewest}.")
    torch.save(torch.tensor(tokens).unfold(0, LENGTH, LENGTH), folder / "tokens.pt")
    model = transformers.AutoModelForCausalLM.from_pretrained(given.model)
    if given.float32:
        model = model.float()
    model.save_pretrained(folder)
    return sum(p.nbytes for p in model.parameters())


def on_hosts(hosts: Hosts, function: Callable[..., Any], run: Run) -> Any:
    """Call a function of :mod:`benchmarks.links.fine_tuning` in new processes, and return the first host's result."""
    return hosts.run(function, run, limit=600 + 120 * (run.warm_up + run.timed_steps))[0]


def allocator() -> str:
    """Return the allocator of this process, which the hosts inherit."""
    return "tcmalloc" if "libtcmalloc" in Path("/proc/self/maps").read_text() else "default"


def calibrate(hosts: Hosts, run: Run, model_bytes: int) -> Row:
    """Return the time of a step without an all-reduce, and the rate at which DDP's all-reduce takes five of them."""
    alone = on_hosts(hosts, time_steps, replace(run, strategy="no_all_reduce", steps=CALIBRATION_STEPS))
    step = median(alone["step_seconds"])
    # Each of two hosts sends as many bytes as the gradients have.
    return {"compute_seconds": step, "rate": 8 * model_bytes / (STEPS_PER_ALL_REDUCE * step)}


def trained_once(hosts: Hosts, run: Run, strategies: Sequence[str]) -> Iterator[Row]:
    """Yield each strategy's loss and usage."""
    initial_loss = on_hosts(hosts, evaluate, run)
    for name in tqdm(strategies, "runs", leave=False, disable=None):
        yield {"strategy": name, **on_hosts(hosts, train, replace(run, strategy=name)), "initial_loss": initial_loss}


def timed_in_rounds(hosts: Hosts, run: Run, strategies: Sequence[str], rounds: int) -> Iterator[Row]:
    """Yield each strategy's usage in each round."""
    turns = [(number, name) for number in range(rounds) for name in strategies[:: -1 if number % 2 else 1]]
    for number, name in tqdm(turns, "runs", leave=False, disable=None):
        yield {"strategy": name, "round": number, **on_hosts(hosts, time_steps, replace(run, strategy=name))}


def print_losses(rows: Sequence[Row]) -> None:
    """Print a line for each run."""
    with printed_table(["strategy"], ["held-out loss", "seconds", "MB sent"]) as print_row:
        for row in rows:
            print_row(row["strategy"], f"{row['loss']:.4f}", f"{row['seconds']:.1f}", f"{row['bytes_sent'] / 1e6:.0f}")


def print_step_times(rows: Sequence[Row]) -> None:
    """Print a line for each strategy, with its median over all periods and their range."""
    with printed_table(["strategy"], ["seconds per step", "range", "MB sent per step", "peak, GB"]) as print_row:
        for name, own in grouped(rows, "strategy").items():
            seconds = step_seconds_by_period(own)
            times = f"{median(seconds):.2f}", f"{min(seconds):.2f} to {max(seconds):.2f}"
            sent, peak = fmean(row["bytes_sent"] / row["steps"] for row in own), max(row["peak_bytes"] for row in own)
            print_row(name, *times, f"{sent / 1e6:.1f}", f"{peak / 1e9:.2f}")


def strategy(text: str) -> str:
    """Check a value of ``--strategies``, and return it."""
    return text if text in ("all", *EVERY_STEP) else described(text)


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--model", default="distilbert/distilgpt2", help="a causal language model's name or folder")
    add("--float32", action="store_true", help="train in float32, whatever dtype the model was saved in")
    add("--text", type=Path, default=TEXT, help="a text file")
    add("--steps", type=int, default=10)
    add("--batch", type=count, default=BATCH, help=f"sequences of {LENGTH} tokens per host and step")
    add("--learning-rate", type=float, default=1e-4)
    add("--seed", type=int, default=1)
    add("--rate", type=bandwidth, help="bandwidth of the link, such as 300mbit, instead of the calibrated one")
    add("--strategies", nargs="+", type=strategy, default=["ddp", "ddp_fp16", "quantized"], metavar="STRATEGY",
        help=f"{', '.join(EVERY_STEP)}, a preset, or a configuration such as 'Lean(overlap=0)'; "
        f"all stands for {', '.join(ALL)}")  # fmt: skip
    add("--rounds", type=count, help="time the steps in so many alternating rounds, instead of measuring the loss")
    add("--out", type=Path, default=Path("outputs/transformers_trainer.jsonl"), help="the file that gets the rows")
    given = parser.parse_args(arguments)
    given.strategies = [name for each in given.strategies for name in (ALL if each == "all" else [each])]
    return given


def main(arguments: Sequence[str] | None = None) -> None:
    """Append each run's row as it ends, and then print a table."""
    given, network, rows = parse(arguments), Network(HOSTS, FAST), []
    preload("benchmarks.links.preload_transformers")
    with running(network) as folder:
        model_bytes, hosts = download(given, folder), Hosts(HOSTS, network, own_cores=True)
        run = Run(folder, "ddp", given.steps, given.learning_rate, given.seed, batch=given.batch)
        setting = {"rate": given.rate} if given.rate else calibrate(hosts, run, model_bytes)
        run = replace(run, rate=setting["rate"])
        setting |= {"model": given.model, "float32": given.float32, "text": given.text.name, "lr": given.learning_rate}
        setting |= {"batch": given.batch, "allocator": allocator()}
        if given.rounds:
            measured = timed_in_rounds(hosts, run, given.strategies, given.rounds)
        else:
            measured = trained_once(hosts, run, given.strategies)
        for row in measured:
            rows.append(append_row(given.out, row | setting, given.seed))
    print_table = print_step_times if given.rounds else print_losses
    print_table(rows)


if __name__ == "__main__":
    main()
