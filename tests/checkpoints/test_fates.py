"""The table of cases by which the tracker decides what becomes of a checkpoint's per-worker files."""

import pytest

from lightning_slowmo.checkpoints.fates import Fate, Findings, classify

OWN = "is_own had_optimizers"

CASES = {
    "renamed": (f"{OWN} is_absent has_copy_beside has_copy", Fate.RENAMED),
    "another run's, renamed": ("is_absent has_copy_beside has_copy", Fate.RENAMED),
    "copied before a save to its path": (f"{OWN} is_overwritten has_copy_beside has_copy", Fate.RENAMED),
    "moved into a subfolder": (f"{OWN} is_absent has_copy", Fate.MOVED),
    "moved, and also exported": (f"{OWN} is_absent has_copy has_export", Fate.MOVED),
    "moved before a save to its path": (f"{OWN} is_absent is_overwritten has_copy", Fate.MOVED_AND_REPLACED),
    "moved, and another file has its path": (f"{OWN} has_copy", Fate.MOVED_AND_REPLACED),
    "saved without optimizer state, and moved": ("is_own is_absent has_export", Fate.MOVED),
    "another run's, of which an export remains": ("is_absent has_export", Fate.MOVED),
    "exported, and deleted": (f"{OWN} is_absent has_export", Fate.EXPORTED),
    "exported before a save to its path": (f"{OWN} is_overwritten has_export", Fate.EXPORTED),
    "stripped in place": (f"{OWN} is_stripped", Fate.EXPORTED),
    "stripped in place before a save to its path": (f"{OWN} is_stripped is_overwritten", Fate.OVERWRITTEN),
    "deleted": (f"{OWN} is_absent", Fate.VANISHED),
    "deleted before a save to its path": (f"{OWN} is_absent is_overwritten", Fate.VANISHED),
    "behind a link that a save replaces": (f"{OWN} is_overwritten is_link", Fate.VANISHED),
    "overwritten where not all was searched": (f"{OWN} is_overwritten is_search_complete", Fate.VANISHED),
    "overwritten": (f"{OWN} is_overwritten", Fate.OVERWRITTEN),
    "another run's, overwritten": ("is_overwritten is_link is_search_complete", Fate.OVERWRITTEN),
    "another run's, deleted": ("is_absent", Fate.UNKNOWN),
    "replaced by another file, or unreadable": (OWN, Fate.UNKNOWN),
    "the same where not all was searched": (f"{OWN} is_search_complete", Fate.UNKNOWN),
}
"""By situation, the findings that differ from their defaults, and the fate."""


@pytest.mark.parametrize("situation", CASES)
def test_the_findings_decide_a_checkpoints_fate(situation):
    names, fate = CASES[situation]
    assert classify(Findings(**{name: not getattr(Findings, name) for name in names.split()})) is fate
