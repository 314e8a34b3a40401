"""Step time with real compute; see ``python -m benchmarks.step_time --help``."""
