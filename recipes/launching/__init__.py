"""Starts processes, sweeps and SLURM jobs."""
