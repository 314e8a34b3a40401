"""Checks runs before they start, and starts their processes, sweeps and SLURM jobs."""
