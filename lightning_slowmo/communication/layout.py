"""Ranges of rows of parameters, of which fragments and buckets consist."""

from __future__ import annotations

from torch import Tensor

Slices = dict[Tensor, slice]
"""Parameters, each with a range of its rows."""

WHOLE = slice(None)
"""The range of a parameter that is not cut."""
