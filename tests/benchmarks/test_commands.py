"""The benchmarks' commands: each is in the index, and the earlier ones keep their names."""

import re
import runpy
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import benchmarks
from tests.preloaded import python

FOLDER = Path(benchmarks.__file__).parent

EARLIER_COMMANDS = (
    *("distant_nodes", "elastic_sync", "goodput", "launches", "memory", "node_bytes", "owner_balance"),
    *("sensitivity", "shard_accuracy", "sharded_links", "side_by_side", "sync_cost"),
)


def test_the_index_names_every_command():
    programs = [file for file in FOLDER.rglob("*.py") if '__name__ == "__main__"' in file.read_text()]
    modules = {".".join(file.relative_to(FOLDER).with_suffix("").parts).removesuffix(".__main__") for file in programs}
    listed = set(re.findall(r"python -m benchmarks\.([\w.]+)", (FOLDER / "README.md").read_text()))
    assert modules - listed == {"hosts.delaying_switch"}  # the network starts it


@pytest.mark.parametrize("name", EARLIER_COMMANDS)
def test_an_earlier_command_starts_under_its_name(name, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", [name, "--help"])
    monkeypatch.delitem(sys.modules, f"benchmarks.{name}", raising=False)
    monkeypatch.setattr("benchmarks.hosts.processes.preload", lambda _: None)  # other tests use the fork server
    with pytest.raises(SystemExit, match="0"):
        runpy.run_module(f"benchmarks.{name}", run_name="__main__", alter_sys=True)
    assert capsys.readouterr().out.startswith("usage:")


@pytest.mark.processes
def test_an_earlier_command_can_start_worker_processes():
    command = [python(), "-m", "benchmarks.elastic_sync", "--workers", "2", "--syncs", "1"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr[-3000:]
    assert done.stdout.splitlines()[-1].split()[0] == "2"


@pytest.mark.parametrize(("name", "package"), [("network", "hosts"), ("problems.images", "accuracy")])
def test_an_import_of_0_9_gives_the_moved_module(name, package):
    assert import_module(f"benchmarks.{name}") is import_module(f"benchmarks.{package}.{name}")
