"""Runs drawn programs on forked processes, and describes how each ends."""

import json
import logging
import os
import signal
import tempfile
import warnings
from contextlib import suppress
from functools import cache
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.hosts.processes import free_port
from tests.loops.programs import run_on_rank

DRAWS = 600
LONGEST_SERIES = 25
WITH_DDP = Path(__file__).with_name("outcomes_of_ddp.jsonl")

STALL, TICK = 7.0, 0.2
"""The seconds of sleep after which a program hangs, and the interval at which its processes are looked at.

A program that does not hang may sleep for 5 seconds: so long do ranks that stop early wait for each other.
"""


@cache
def recorded():
    """Return the stored outcomes under DDP, by seed."""
    lines = WITH_DDP.read_text().splitlines() if WITH_DDP.exists() else ()
    return {row.pop("seed"): row for row in map(json.loads, lines)}


def outcomes_of(programs, context, with_ddp=False, stall=STALL):
    """Return by program the "end" of each program, with its "error" or else each rank's results.

    Programs with equally many ranks share their processes, until one of them fails.
    """
    found = {}
    while left := [program for program in programs if program not in found]:
        series = [(program, free_port()) for program in left if program.ranks == left[0].ranks][:LONGEST_SERIES]
        with tempfile.TemporaryDirectory() as folder:
            have_ended = _run_series(series, context, Path(folder), with_ddp, stall)
            for number, (program, _) in enumerate(series):
                found[program] = _read(program, number, Path(folder), have_ended)
                if found[program]["end"] != "ends":
                    break
    return found


def _run_series(series, context, folder, with_ddp, stall):
    batches = context.RawValue("i")
    arguments = series, folder, batches, with_ddp
    ranks = [context.Process(target=_run, args=(rank, *arguments)) for rank in range(series[0][0].ranks)]
    try:
        for process in ranks:
            process.start()
        return _all_end(ranks, batches, stall)
    finally:
        for process in ranks:
            process.kill()
            process.join()


def _read(program, number, folder, have_ended):
    results = [json.loads(file.read_text()) for file in sorted(folder.glob(f"{number}_*.json"))]
    if errors := [result["error"] for result in results if "error" in result]:
        errors.sort(key=lambda text: "lost the connection" in text)  # such an error may only follow another rank's
        return {"end": "raises", "error": next((text for text in errors if "zero_grad()" in text), errors[0])}
    if len(results) < program.ranks:
        return {"end": "aborts" if have_ended else "hangs"}
    return {"end": "ends"} | {key: [result[key] for result in results] for key in results[0]}


def _all_end(ranks, batches, stall):
    """Wait for the ranks, unless all sleep for ``stall`` seconds in all without beginning a batch."""
    seen, asleep = 0, 0.0
    while (alive := [process for process in ranks if process.is_alive()]) and asleep < stall:
        alive[0].join(TICK)
        asleep = asleep + TICK * all(map(_sleeps, alive)) if seen == batches.value else 0.0
        seen = batches.value
    return not alive


def _sleeps(process):
    """Return whether none of a process's threads runs or waits for a CPU."""
    with suppress(OSError):
        threads = Path(f"/proc/{process.pid}/task").iterdir()
        return all((thread / "stat").read_text().rpartition(") ")[2].startswith("S") for thread in threads)
    return False


def _run(rank, series, folder, batches, with_ddp):
    # After a fork, torch replaces its thread pool at the first use, and aborts if two threads get there at once
    # (pytorch#178535). This is that first use, while there is one thread.
    torch.set_num_threads(1)
    os.environ.update(MASTER_ADDR="127.0.0.1", TORCHELASTIC_RUN_ID="test", GROUP_RANK="0")
    os.environ.update(dict.fromkeys(("RANK", "LOCAL_RANK"), str(rank)))
    os.environ.update(dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(series[0][0].ranks)))
    os.environ["SLOWMO_KERNELS"] = "plain"  # the fused ones take long to load
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # gloo prints why it aborts
    warnings.simplefilter("ignore")
    logging.disable()

    def on_batch():
        batches.value += 1
        signal.alarm(900)  # should the parent die

    for number, (program, port) in enumerate(series):
        os.environ["MASTER_PORT"] = str(port)
        try:
            result = run_on_rank(program, rank, folder / str(number), on_batch, with_ddp)
            if not program.simulated:
                dist.destroy_process_group()
        except Exception as error:
            result = {"error": f"{type(error).__name__}: {error}"}
        (file := folder / f"{number}_{rank}").write_text(json.dumps(result))
        file.rename(file.with_suffix(".json"))
        if "error" in result:
            break
    os._exit(0)
