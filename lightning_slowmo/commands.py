"""The entry points that installations of 0.8 and earlier call."""

from lightning_slowmo_commands import evaluate, report, reproduce, train

__all__ = ["evaluate", "report", "reproduce", "train"]
