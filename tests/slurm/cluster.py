"""A real SLURM cluster of two nodes on the loopback interface. Its daemons run as the current user."""

import getpass
import os
import secrets
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.harness import busy, free_port
from tests.recipes.small_runs import wait_until

NODES = ("first", "second")
GPUS = 4
"""Declared GPUs per node. Jobs can request them, and train on the CPU."""

ARRAY_SIZE = 2

SEARCH_PATH = os.pathsep.join([os.environ["PATH"], "/usr/sbin"])


def missing_programs() -> list[str]:
    return [name for name in ("munged", "slurmctld", "slurmd", "sbatch") if not shutil.which(name, path=SEARCH_PATH)]


def call(*command: str) -> str:
    """Run one of SLURM's commands, and return its output."""
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=120 * busy()).stdout.strip()


def active_jobs() -> list[str]:
    return call("squeue", "--noheader", "--array", "--format=%i").split()


def field(job: str, name: str) -> str:
    """Return a field of a job, also of one that has ended."""
    return call("squeue", "--noheader", "--states=all", f"--jobs={job}", f"--Format={name}")


def approach_time_limit(job: str) -> None:
    """Move a running job's time limit to two minutes from now. SLURM sends the job's signal at its next check."""
    call("scontrol", "update", f"JobId={job}", "EndTime=now+120")


def restart_when_requeued(job: str) -> None:
    """Wait until a job is in the queue again, and spare it SLURM's delay of two minutes."""
    wait_until(lambda: field(job, "State") not in ("RUNNING", "SIGNALING", "COMPLETING"), pause=0.5)
    assert field(job, "State") == "PENDING"
    # A node refuses a job that restarts in the second in which its credential was revoked.
    call("scontrol", "update", f"JobId={job}", "TimeLimit=60", "StartTime=now+3")


def wait_for_all_jobs() -> None:
    wait_until(lambda: not active_jobs(), pause=0.5)


def cancel_all_jobs() -> None:
    if jobs := active_jobs():
        call("scancel", *jobs)
    wait_for_all_jobs()


def _write_configuration(folder: Path) -> None:
    user, host = getpass.getuser(), socket.gethostname().partition(".")[0]
    settings = {
        "ClusterName": "tests",
        "SlurmctldHost": f"{host}(127.0.0.1)",
        "SlurmctldPort": free_port(),
        "SlurmUser": user,
        "SlurmdUser": user,
        "AuthInfo": f"socket={folder}/socket",
        "StateSaveLocation": folder,
        "SlurmctldPidFile": folder / "controller.pid",
        "SlurmdPidFile": folder / "%n" / "pid",
        "SlurmdSpoolDir": folder / "%n",
        "SlurmdParameters": "config_overrides",  # the nodes have the declared CPUs, whatever the machine has
        "CommunicationParameters": "NoCtldInAddrAny,NoInAddrAny",
        "ProctrackType": "proctrack/linuxproc",
        "SelectType": "select/cons_tres",
        "SelectTypeParameters": "CR_CPU",
        "SchedulerParameters": "sched_interval=1,batch_sched_delay=0",
        "MpiDefault": "none",
        "GresTypes": "gpu",
        "MessageTimeout": 90,
        "MinJobAge": 3600,
        "MaxArraySize": ARRAY_SIZE,
    }
    lines, devices = [f"{key}={value}" for key, value in settings.items()], []
    for node in NODES:
        (folder / node).mkdir()
        lines.append(
            f"NodeName={node} NodeHostname={host} NodeAddr=127.0.0.1 Port={free_port()} CPUs=32 Gres=gpu:a100:{GPUS}"
        )
        for device in (folder / node / f"device{index}" for index in range(GPUS)):
            device.symlink_to(os.devnull)
            devices.append(f"NodeName={node} Name=gpu Type=a100 File={device}")
    (folder / "slurm.conf").write_text("\n".join([*lines, "PartitionName=all Nodes=ALL Default=YES\n"]))
    (folder / "gres.conf").write_text("\n".join(devices) + "\n")
    (folder / "key").touch(mode=0o600)
    (folder / "key").write_bytes(secrets.token_bytes(64))


@contextmanager
def _daemon(*command: str) -> Iterator[subprocess.Popen]:
    process = subprocess.Popen([shutil.which(command[0], path=SEARCH_PATH), *command[1:]])
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(30)
        finally:
            process.kill()


@contextmanager
def running() -> Iterator[None]:
    """Run the cluster, and point this process's environment to it."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # a short path, for the sockets
        _write_configuration(folder)
        for name in [name for name in os.environ if name.startswith(("SLURM_", "SBATCH_", "SQUEUE_"))]:
            del os.environ[name]
        os.environ.update(SLURM_CONF=str(folder / "slurm.conf"), MASTER_ADDR="127.0.0.1", GLOO_SOCKET_IFNAME="lo")
        files = [f"--{name}-file={folder}/{name}" for name in ("key", "pid", "seed")]
        daemons = [
            stack.enter_context(_daemon("munged", "--foreground", "--force", f"--socket={folder}/socket", *files))
        ]
        wait_until((folder / "socket").exists)
        daemons.append(stack.enter_context(_daemon("slurmctld", "-D")))
        daemons += [stack.enter_context(_daemon("slurmd", "-D", "-N", node)) for node in NODES]

        def is_up() -> bool:
            assert [daemon.args for daemon in daemons if daemon.poll() is not None] == []
            return call("sinfo", "--noheader", "--Node", "--format=%T").split() == ["idle"] * len(NODES)

        wait_until(is_up, pause=0.5)
        yield
