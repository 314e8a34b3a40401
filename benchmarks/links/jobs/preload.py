"""Loaded once by the fork server, so that no job's start includes the imports of a library or of this package."""

import benchmarks.links.preload_transformers  # isort: skip  # it limits the threads before torch is imported

import benchmarks.links.jobs.loops  # noqa: F401
