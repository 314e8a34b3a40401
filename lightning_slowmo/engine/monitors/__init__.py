"""Checks and warnings during training. Only the guard changes weights, to repair those that differ between workers."""
