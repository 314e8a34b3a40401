"""A one-node, one-job SLURM for tests: ``sbatch``, ``srun``, ``scontrol requeue`` and ``sacct``.

It sets SLURM's environment variables, starts tasks and requeues. Like SLURM 22.05, its srun does not inherit
``--cpus-per-task``. The state lives in the folder ``FAKE_SLURM``, which also holds the commands.
"""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

JOB = "4711"


def install(folder: Path) -> dict[str, str]:
    """Write the commands into a folder, and return the environment variables that select them."""
    folder.mkdir()
    for name in ("sbatch", "srun", "scontrol", "sacct"):
        (folder / name).write_text(f'#!/bin/sh\nexec "{sys.executable}" -I "{__file__}" {name} "$@"\n')
        (folder / name).chmod(0o755)
    return {"FAKE_SLURM": str(folder), "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}"}


def batch_environment(tasks: int) -> dict[str, str]:
    """Return the variables of a batch script that has allocated a number of tasks."""
    counts = dict.fromkeys(("SLURM_NTASKS", "SLURM_NTASKS_PER_NODE"), str(tasks))
    ranks = dict.fromkeys(("SLURM_PROCID", "SLURM_LOCALID", "SLURM_NODEID"), "0")
    nodes = {"SLURM_NNODES": "1", "SLURM_JOB_NUM_NODES": "1", "SLURM_NODELIST": "127.0.0.1"}
    return {"SLURM_JOB_ID": JOB, "SLURM_JOB_NAME": "train", **counts, **ranks, **nodes}


def signal_tasks(state: Path, number: int) -> None:
    """Send a signal to the tasks of the running step."""
    with suppress(FileNotFoundError):
        for pid in json.loads((state / "step.json").read_text())["pids"]:
            with suppress(ProcessLookupError):
                os.kill(pid, number)


def _sbatch(state: Path, arguments: list[str]) -> None:
    if "--wrap" in arguments:
        script = "".join(f"#SBATCH {word}\n" for word in arguments[:-2] if word.startswith("--")) + arguments[-1]
    else:
        script = Path(arguments[-1]).read_text()
    (state / "script").write_text(script)
    with (state / "job.log").open("w") as log:
        subprocess.Popen([sys.executable, "-I", __file__, "job"], stdout=log, stderr=log)
    print(f"Submitted batch job {JOB}")


def _job(state: Path, _: list[str]) -> None:
    options = dict(re.findall(r"^#SBATCH --([\w-]+)=(\S+)", (state / "script").read_text(), re.M))
    for restarts in range(3):
        with socket.create_server(("127.0.0.1", 0)) as free:
            variables = {"MASTER_PORT": str(free.getsockname()[1]), "SLURM_RESTART_COUNT": str(restarts)}
        variables |= {"SLURM_CPUS_PER_TASK": options["cpus-per-task"]} if "cpus-per-task" in options else {}
        variables |= batch_environment(int(options["ntasks-per-node"]))
        subprocess.run(["bash", state / "script"], env=os.environ | variables, check=False)
        if not (state / "requeue").exists():
            break
        (state / "requeue").unlink()
    (state / "ended").touch()


def _srun(state: Path, arguments: list[str]) -> None:
    options = {"--cpus-per-task": os.environ.get("SRUN_CPUS_PER_TASK", "1")}
    while arguments[0].startswith("--"):
        name, _, value = arguments.pop(0).partition("=")
        options[name] = arguments.pop(0) if name in ("--output", "--error") else value
    tasks = []
    for rank in map(str, range(int(os.environ["SLURM_NTASKS"]))):
        variables = {"SLURM_STEP_ID": "0", "SLURM_PROCID": rank, "SLURM_LOCALID": rank}
        output = Path(options.get("--output", f"{state}/task.log").replace("%j", JOB).replace("%t", rank))
        output.parent.mkdir(parents=True, exist_ok=True)
        with output.open("a") as log:
            tasks.append(subprocess.Popen(arguments, env=os.environ | variables, stdout=log, stderr=log))
    (state / "cpus_per_task").write_text(options["--cpus-per-task"])
    (state / "step.json").write_text(json.dumps({"pids": [task.pid for task in tasks]}))
    while any(task.poll() is None for task in tasks):
        time.sleep(0.1)
        if (state / "requeue").exists():
            for task in tasks:
                task.send_signal(signal.SIGTERM)
            time.sleep(2)  # SLURM's KillWait
            for task in tasks:
                task.kill()
    (state / "step.json").unlink()


def _scontrol(state: Path, arguments: list[str]) -> None:
    assert arguments == ["requeue", JOB], arguments
    (state / "requeue").touch()


def _sacct(state: Path, _: list[str]) -> None:
    print(f"JobID|State|NodeList\n{JOB}|{'COMPLETED' if (state / 'ended').exists() else 'RUNNING'}|localhost")


if __name__ == "__main__":
    globals()[f"_{sys.argv[1]}"](Path(os.environ["FAKE_SLURM"]), sys.argv[2:])
