"""Accuracy at equal numbers of steps, with simulated workers."""
