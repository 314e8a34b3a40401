"""Stores the missing outcomes of the draws that DDP can train: ``python -m tests.loops``."""

import atexit
import gc
import json
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace

import lightning as L
import torch
from tqdm import tqdm

from tests.loops.outcomes import DRAWS, WITH_DDP, outcomes_of, recorded
from tests.loops.programs import Batches, OwnStep, Program

AT_A_TIME = 3  # a draw that hangs needs no CPU


def draw(seeds):
    programs = [*map(Program.drawn, seeds)]
    found = outcomes_of(programs, multiprocessing.get_context("fork"), with_ddp=True)
    for outcome in found.values():
        if "error" in outcome:  # the rest has addresses and paths
            outcome["error"] = outcome["error"].partition(":")[0]
    return [{"seed": program.seed} | found[program] for program in programs]


def warm_up():
    """Import once what each forked rank would."""
    program = replace(Program.drawn(0), optimizers=1, collective=None)
    L.Trainer(accelerator="cpu", max_epochs=1, barebones=True).fit(OwnStep(Batches(program, 0, int)), [0] * 8, [0])
    torch.compile(lambda x: x + 1, backend="eager")(torch.ones(()))
    gc.freeze()
    atexit.register(gc.unfreeze)  # or Triton reports leaks


def record():
    warm_up()
    seeds = [seed for seed in range(DRAWS) if Program.drawn(seed).suits_ddp and seed not in recorded()]
    parts = [seeds[start : start + 20] for start in range(0, len(seeds), 20)]
    with ProcessPoolExecutor(AT_A_TIME, multiprocessing.get_context("fork")) as pool, WITH_DDP.open("a") as file:
        for rows in tqdm(pool.map(draw, parts), total=len(parts)):
            print(*map(json.dumps, rows), sep="\n", file=file, flush=True)


if __name__ == "__main__":
    record()
