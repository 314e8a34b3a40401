"""Peak memory over the life of a Trainer; run ``python -m benchmarks.memory --help``."""
