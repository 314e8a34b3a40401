"""Tells the runs apart between which the user has edited code that their configuration names.

The runs of 0.19 and earlier have no digests. They count as runs of the same code unless the others show an edit.
Those of 0.20 have digests that count docstrings, and each later run says which of them stand for its own code.
"""

from collections import defaultdict
from collections.abc import Sequence

from recipes.configuration.own_code import updated
from recipes.storage.record import Record

MARK = ".code_digest"
"""The end of the key under which a report shows the version of the code behind a key such as ``model``."""


def identify(records: Sequence[Record]) -> tuple[list[dict[str, str]], list[str]]:
    """Return for each run of a problem the settings that stand for its versions of edited code, and remarks."""
    versions: dict[tuple[str, str], set[str]] = defaultdict(set)
    earlier = {old: digest for record in records for old, digest in (record.earlier_digests or {}).items()}
    codes = [(record, updated(record.code or {}, earlier)) for record in records]
    for record, digests in codes:
        for key, digest in digests.items():
            versions[key, _target(record, key)].add(digest)
    edited = [code for code, found in versions.items() if len(found) > 1]
    marks = [
        {key + MARK: digest for key, digest in digests.items() if (key, _target(record, key)) in edited}
        for record, digests in codes
    ]
    targets = dict.fromkeys(target for _, target in edited)
    return marks, [f"The code of {target} was edited between runs, so each version has its rows." for target in targets]


def _target(record: Record, key: str) -> str:
    return str((record.settings or {}).get(f"{key}._target_", key))
