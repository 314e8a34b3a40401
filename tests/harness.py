"""Worker processes for tests: those that the benchmarks start, see :mod:`benchmarks.hosts.processes`."""

from benchmarks.hosts.processes import LIMIT, WorkerFailed, busy, free_port, preload, run, run_trainers, waited

__all__ = ["LIMIT", "WorkerFailed", "busy", "free_port", "run", "run_trainers", "waited"]

preload("tests.preload")
