"""The command line of ``slowmo-check``, and the order of its stages."""

import argparse
import logging
import os
import sys
import warnings
from collections.abc import Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch.multiprocessing import ProcessExitedException

from lightning_slowmo.commands.check.collectives import check_collectives, connect
from lightning_slowmo.commands.check.fits import check_fits
from lightning_slowmo.commands.check.job import Job, find_job, launcher, named_node, start_processes
from lightning_slowmo.commands.check.kernels import check_kernels
from lightning_slowmo.commands.check.monitor import Monitor
from lightning_slowmo.commands.check.options import CONFIRMED, make_parser
from lightning_slowmo.commands.check.ranks import check_ranks
from lightning_slowmo.commands.check.shortened import HOOK, TILED_HOOK
from lightning_slowmo.commands.check.syncs import check_syncs
from lightning_slowmo.commands.check.teams import TEAM, form_teams, job_of_team
from lightning_slowmo.communication.process_groups import ranks_by_worker
from lightning_slowmo.communication.workers import Workers

BUG = "report this output as a bug."


def check(options: argparse.Namespace, job: Job) -> None:
    """Collective: run all stages. A failure ends the process with status 1."""
    torch.set_num_threads(1)  # the models are tiny, and the processes share the cores
    _silence_lightning()
    monitor = Monitor(job, options.timeout)
    monitor.say(f"slowmo-check of {', '.join(options.presets)}, processes_per_worker={options.processes_per_worker}")
    monitor.say(CONFIRMED)
    ranks = check_ranks(monitor)
    nodes = [rank.node for rank in ranks]
    with monitor.step("forming the workers", "start as many processes on each node, or change --processes-per-worker."):
        try:
            ranks_by_worker(nodes, "all")  # a Trainer needs as many processes on each node
            if len(ranks_by_worker(nodes, options.processes_per_worker)) == 1:
                monitor.fail("All processes form one worker, which has nobody to sync with.")
        except ValueError as error:
            monitor.fail(str(error))
    workers = check_collectives(monitor, options.processes_per_worker)
    if len(teams := form_teams(nodes, options.processes_per_worker)) > 1:
        monitor.say(f"The next stages run in {len(teams)} teams of at most {TEAM} workers, side by side.")
        _disconnect(monitor, workers)
        index = next(index for index, team in enumerate(teams) if any(job.rank in members for members in team))
        job = job_of_team(job, teams[index], ranks)
        workers = connect(monitor, job, options.processes_per_worker, index)
    check_syncs(monitor, workers, options.presets)
    if {HOOK, TILED_HOOK, "quantized_fsdp"}.intersection(options.presets):
        check_kernels(monitor, tiled=TILED_HOOK in options.presets)
    check_fits(monitor, job, workers, options.presets, options.processes_per_worker, options.folder)
    _disconnect(monitor, workers)
    with monitor.step("the end", BUG):
        monitor.leave()
    monitor.say("All checks passed.")


def _disconnect(monitor: Monitor, workers: Workers) -> None:
    """Collective: destroy all process groups."""
    with monitor.step("closing the process groups", BUG):
        monitor.gather(None)
        workers.close()
        dist.destroy_process_group()
        monitor.gather(None)  # NCCL can start again only when all ranks have ended it


def _silence_lightning() -> None:
    """Drop Lightning's banners and tips on the tiny fits. This package's warnings remain."""
    for name in ("lightning.pytorch", "lightning.fabric", "pytorch_lightning", "lightning_fabric"):
        logging.getLogger(name).setLevel(logging.WARNING)
    warnings.filterwarnings("ignore", module=r"(pytorch_)?lightning(_fabric)?\.")
    # Lightning builds DDP on a side stream, and DDP keeps the nodes that it creates there. "ddp" has this warning too.
    warnings.filterwarnings("ignore", "The AccumulateGrad node's stream does not match")


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Return the options."""
    parser = make_parser()
    options = parser.parse_args(arguments)
    if options.backend == "nccl" and not torch.cuda.device_count():
        parser.error("--backend nccl needs a GPU, and torch finds none.")
    return options


def _own_node(nodes: int | None) -> tuple[int, int]:
    """Return the number of nodes and this one's rank, without a launcher; exit if the variables do not fit."""
    node = named_node()
    nodes = nodes or (1 if node is None else 2)
    if nodes == 1:
        return 1, 0
    if node is None or not {"MASTER_ADDR", "MASTER_PORT"} <= os.environ.keys():
        sys.exit(f"FAILED before stage 1: each of {nodes} nodes needs MASTER_ADDR, MASTER_PORT and NODE_RANK.")
    if not 0 <= node < nodes:
        sys.exit(f"FAILED before stage 1: NODE_RANK={node} is not among {nodes} nodes. Pass their number as --nodes.")
    where = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
    print(f"NODE_RANK={node}: one of {nodes} nodes that meet at {where}. --nodes sets their number.", flush=True)
    return nodes, node


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command; ``arguments`` default to ``sys.argv``."""
    options = parse(arguments)
    try:
        environment = launcher()
    except RuntimeError as error:  # Lightning refuses srun's options, as it would in a training job
        sys.exit(f"FAILED before stage 1: {error}")
    if environment:
        check(options, find_job(environment, options.backend))
        return
    nodes, node = _own_node(options.nodes)
    try:
        start_processes(partial(check, options), options.backend, nodes, node)
    except ProcessExitedException as error:
        if error.signal_name:
            print(f"\nFAILED in the last stage above: process {error.error_index} was ended by {error.signal_name}.")
            print("Next: look for a lack of memory in `dmesg`. Otherwise report this output as a bug.")
        sys.exit(1)
    if node:
        print("All checks passed. Node 0 has printed the results.")
