"""Applies the rules of an earlier version, so that a resumed run can be compared with its own in every digit."""

from contextlib import ExitStack
from unittest.mock import patch

from packaging.version import Version

from lightning_slowmo.algorithms.lean import progress
from lightning_slowmo.algorithms.lean.loop import LeanLoop
from lightning_slowmo.engine import averaged_model


def cosine_of_uncompressed_noise(period, beta, _compressor):
    forgotten = 1 - beta**period
    return beta * forgotten**2 / (period * (1 - beta**2) - 2 * beta * forgotten)


def rules_of(version):
    """Return a context with the rules of a version.

    Up to 0.19, an average could leave the workers' range. Up to 0.18, lean's final average was exact, and its progress
    rule ignored the compressor.
    """
    stack = ExitStack()
    if Version(version) <= Version("0.19"):
        stack.enter_context(patch.object(averaged_model, "keep_common_values", lambda *_: None))
    if Version(version) < Version("0.19"):
        stack.enter_context(patch.object(LeanLoop, "load_final_average", LeanLoop.mean))
        stack.enter_context(patch.object(progress, "noise_cosine", cosine_of_uncompressed_noise))
    return stack
