"""Builds the Trainer with its callbacks and schedules, and trains."""
