"""Lean, this project's algorithm for slow links. Start with ``config.py``, which has its equations."""

from lightning_slowmo.algorithms.lean.config import Lean

__all__ = ["Lean"]
