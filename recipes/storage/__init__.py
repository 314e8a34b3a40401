"""Reads and writes files: data, checkpoints, and the folder and result of a run."""
