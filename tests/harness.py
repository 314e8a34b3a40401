"""Worker processes for tests: those that the benchmarks start, see :mod:`benchmarks.hosts.processes`."""

import multiprocessing

from benchmarks.hosts.processes import LIMIT, WorkerFailed, busy, free_port, preload, run, run_trainers, waited
from tests.preloaded import python

__all__ = ["LIMIT", "WorkerFailed", "busy", "free_port", "preload", "run", "run_trainers", "waited"]

preload("tests.preload")
multiprocessing.set_executable(python())
