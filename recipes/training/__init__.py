"""Builds the Trainer with its callbacks, loggers and schedules, and trains, also within a SLURM job."""
