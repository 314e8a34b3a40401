"""Logs a run: to its folder, TensorBoard and W&B."""
