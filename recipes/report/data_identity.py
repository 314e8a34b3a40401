"""Decides which runs have trained on the same data, and names the data sets whose paths end alike.

Data that were edited in their place are named by a hash. What a custom DataModule writes is no edit, and it may have a
folder for each job. So runs that spell its path alike, such as ``${oc.env:TMPDIR}/data``, count as runs on the same
data unless their :mod:`~recipes.storage.data_files` differ, with a remark if only their fingerprints do.

Some runs have no fingerprint. Their data count as the same if the last component of the path and the
recorded sizes agree, with a remark if the paths differ.
"""

import hashlib
import json
import os
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from scipy.cluster.hierarchy import DisjointSet

from recipes.configuration.fingerprint import DETAILS, OF_FOLDER
from recipes.configuration.inventory import differences
from recipes.configuration.settings import PLACES
from recipes.report.origin import Origin
from recipes.storage.data_files import are_edited
from recipes.storage.record import Record

MARK = "data.fingerprint"
"""The key under which a report shows what distinguishes data sets of the same path."""

PREPARATION = (
    *("data._target_", "data.held_out", "data.test_share", "data.tokens", "data.vocabulary"),
    *("data.source", "data.target", "data.text."),
)
"""Prefixes of the settings that change the fingerprint or the inventory of the same files."""

Pairs = tuple[tuple[str, Any], ...]


@dataclass(frozen=True)
class DataName:
    """How a report calls a data set.

    Attributes:
        settings: the values that replace those of ``data.root`` and ``data.path`` in a run's settings.
        is_shown: whether the names of rows must show them, because other data have the same last path component.
    """

    settings: Mapping[str, str]
    is_shown: bool = False


@dataclass(frozen=True)
class _Source:
    """What a run states about its data.

    Attributes:
        preparation: the settings in ``PREPARATION``.
        names: the last components of the paths, by config key.
        paths: the paths, by config key.
        inventory: the sizes that a built-in data module has found.
        fingerprint: the hash of the content, if there is one.
        place: the paths, joined to the folder in which the command was typed.
        given: what the runs of a custom data module share if they were given the same path; None for a built-in one.
    """

    preparation: str
    names: Pairs
    paths: Pairs
    inventory: Pairs
    fingerprint: str | None
    place: Pairs = field(repr=False)
    given: Hashable = field(repr=False)


@dataclass(eq=False)
class _DataSet:
    """The sources that are taken for the same data."""

    first: _Source
    sources: list[_Source] = field(default_factory=list)
    paths: set[Pairs] = field(default_factory=set)

    def add(self, source: _Source) -> None:
        self.sources.append(source)
        self.paths.add(source.paths)


def identify(records: Sequence[Record], origins: Sequence[Origin]) -> tuple[list[DataName | None], list[str]]:
    """Name the data of each run, so that equally prepared data have the same name only if they are the same.

    Some records have no fingerprint. Their data count as the same if the last components of their
    paths and their inventories agree. The fingerprint of a custom data module is only a guess, since the module may
    rewrite its files or have a folder for each job. So its runs that were given the same path have the same data too,
    unless the signatures of their files show an edit.

    Args:
        records: the runs of one problem, oldest first.
        origins: how each was started.

    Returns:
        A name for each record, which is None if it has no settings, and remarks on data that may differ after all.
    """
    sources = _with_details([_source(record, origin) for record, origin in zip(records, origins, strict=True)])
    data_sets = _data_sets([source for source in dict.fromkeys(sources) if source], _ambiguous(records, sources))
    namesakes: dict[Pairs, list[_DataSet]] = defaultdict(list)
    for data_set in data_sets:
        namesakes[data_set.first.names].append(data_set)
    names: dict[_Source | None, DataName] = {}
    for alike in namesakes.values():
        for data_set, name in zip(alike, _names([each.first for each in alike]), strict=True):
            names |= dict.fromkeys(data_set.sources, name)
    named = [names.get(source) for source in sources]
    edits = _edits(records, sources, named)
    edited = {sources[index] for index in edits}
    doubts = (_doubts(data_set) for data_set in data_sets if edited.isdisjoint(data_set.sources))
    remarks = dict.fromkeys(remark for of_data_set in doubts for remark in of_data_set)
    return [edits.get(index, name) for index, name in enumerate(named)], list(remarks)


def _edits(
    records: Sequence[Record], sources: Sequence[_Source | None], names: Sequence[DataName | None]
) -> dict[int, DataName]:
    """Return by index a further name for the runs whose data have one name, but files in several versions."""
    keys = sorted({kind.partition(" ")[0] for record in records for kind in record.data_files or ()} - {*PLACES})
    alike: dict[str, list[tuple[int, DataName]]] = defaultdict(list)
    for index, (record, source, name) in enumerate(zip(records, sources, names, strict=True)):
        if source and name:
            paths = [(record.settings or {}).get(key) for key in keys]
            alike[repr((source.preparation, name, paths))].append((index, name))
    found = {}
    for runs in alike.values():
        versions = _versions([records[index] for index, _ in runs if records[index].data_files])
        for index, name in runs if len(versions) > 1 else ():
            mark = {MARK: _version_of(records[index], versions)}
            found[index] = DataName({**name.settings, **mark}, is_shown=True)
    return found


def _versions(records: Sequence[Record]) -> list[list[Record]]:
    """Partition runs so that no two in a part have trained on files that differ by an edit."""
    versions: list[list[Record]] = []
    for record in records:
        fitting = (each for each in versions if not any(are_edited(record.data_files, r.data_files) for r in each))
        if (version := next(fitting, None)) is None:
            versions.append(version := [])
        version.append(record)
    return versions


def _version_of(record: Record, versions: Sequence[Sequence[Record]]) -> str:
    """Return a hash of a run's version of the files. Without signatures, only its fingerprint can show that."""
    fitting = [each for each in versions if any(other is record for other in each)]
    if not fitting and record.data_fingerprint:
        fitting = [each for each in versions if any(r.data_fingerprint == record.data_fingerprint for r in each)]
    stated = fitting[0][0].data_files if len(fitting) == 1 else record.data_fingerprint
    return hashlib.sha256(repr(stated).encode()).hexdigest()[:8]


def with_name(settings: dict[str, Any], name: DataName | None) -> dict[str, Any]:
    """Return a run's settings with the name of its data."""
    if name is None:
        return settings
    kept = {key: value for key, value in settings.items() if key not in PLACES or key in name.settings}
    return {**kept, **name.settings}


def _source(record: Record, origin: Origin) -> _Source | None:
    if (settings := record.settings) is None:
        return None
    preparation = json.dumps(
        {key: value for key, value in settings.items() if key.startswith(PREPARATION)}, sort_keys=True
    )
    names = {key: settings[key] for key in PLACES if key in settings}
    typed = {key.lstrip("+"): value.strip("'\"") for key, _, value in (w.partition("=") for w in record.overrides)}
    known = record.data_paths or typed
    paths = {key: known.get(key, name) for key, name in names.items()}
    is_built_in = str(settings.get("data._target_", "recipes.")).startswith("recipes.")  # others may vary by seed
    inventory = (record.inventory or {}) if is_built_in else {}
    place = tuple((key, os.path.normpath(os.path.join(origin.cwd, path))) for key, path in paths.items())
    given: Hashable = None
    if not is_built_in or str(record.data_fingerprint).startswith(OF_FOLDER):
        command = tuple(word for word in record.overrides if not word.startswith("seed="))
        given = origin.spelled or (*names.items(), command)
    stated = (*names.items(),), (*paths.items(),), (*inventory.items(),)
    return _Source(preparation, *stated, record.data_fingerprint, place, given)


def _with_details(sources: Sequence[_Source | None]) -> list[_Source | None]:
    """Complete each fingerprint that lacks its details, if the other runs, or those of its path, agree on them."""
    complete: dict[Hashable, set[str]] = defaultdict(set)
    for source in filter(None, sources):
        if source.fingerprint and DETAILS in source.fingerprint:
            sample = source.fingerprint.partition(DETAILS)[0]
            complete[sample].add(source.fingerprint)
            complete[sample, source.paths].add(source.fingerprint)

    def completed(source: _Source) -> _Source:
        found = complete.get((source.fingerprint, source.paths)) or complete.get(source.fingerprint) or set()
        return replace(source, fingerprint=min(found)) if len(found) == 1 else source

    return [source and completed(source) for source in sources]


def _ambiguous(records: Sequence[Record], sources: Sequence[_Source | None]) -> set[Hashable]:
    """Return the given paths that stand for other data in another place in two runs of the same settings and seed.

    An environment variable may name a job's scratch folder, but also the data set.
    """
    first: dict[Hashable, _Source] = {}
    found = set()
    for record, source in zip(records, sources, strict=True):
        if source is None or source.given is None or source.fingerprint is None:
            continue
        settings = json.dumps(with_name(record.settings or {}, DataName({})), sort_keys=True)
        other = first.setdefault((source.given, record.label, settings, record.first_seed), source)
        if other.place != source.place and other.fingerprint != source.fingerprint:
            found.add(source.given)
    return found


def _data_sets(sources: Sequence[_Source], ambiguous: Collection[Hashable]) -> list[_DataSet]:
    """Partition distinct sources: first those with a fingerprint, and then the others by the little that they state."""
    same = DisjointSet()
    fingerprinted = [source for source in sources if source.fingerprint]
    for source in fingerprinted:
        same.add(source.fingerprint)
        if source.given is None:
            continue
        same.add(source.place)
        same.merge(source.fingerprint, source.place)
        if source.given not in ambiguous:
            same.add(source.given)
            same.merge(source.fingerprint, source.given)
    found: dict[object, _DataSet] = {}
    by_name: dict[tuple[str, Pairs], dict[_DataSet, None]] = defaultdict(dict)
    for source in fingerprinted:
        data_set = found.setdefault((source.preparation, same[source.fingerprint]), _DataSet(source))
        data_set.add(source)
        by_name[source.preparation, source.names][data_set] = None
    older = [source for source in sources if not source.fingerprint]
    for source in sorted(older, key=lambda source: not source.inventory):
        namesakes = by_name[source.preparation, source.names]
        data_set = found[source] = _only_match(source, namesakes) or _DataSet(source)
        data_set.add(source)
        namesakes[data_set] = None
    return list(dict.fromkeys(found.values()))


def _only_match(source: _Source, namesakes: Iterable[_DataSet]) -> _DataSet | None:
    """Return the data set that has the inventory of a source, or else also its path; None unless there is just one."""
    matches = [
        each for each in namesakes if not differences(dict(source.inventory), {"data": dict(each.first.inventory)})
    ]
    if len(matches) > 1:
        matches = [each for each in matches if source.paths in each.paths]
    return matches[0] if len(matches) == 1 else None


def _names(namesakes: Sequence[_Source]) -> list[DataName]:
    """Name data sets by the shortest ends of their paths that differ, and those of one path by their fingerprints."""
    if len({source.preparation for source in namesakes}) == len(namesakes):
        return [DataName(dict(source.names)) for source in namesakes]
    depth = _telling_depth(namesakes)
    shortened = [replace(source, paths=_ends(source.paths, depth)) for source in namesakes]
    counts = Counter((source.preparation, source.paths) for source in shortened)
    names = []
    for source, whole in zip(shortened, namesakes, strict=True):
        mark = {MARK: _mark(whole)} if counts[source.preparation, source.paths] > 1 else {}
        names.append(DataName(dict(source.paths) | mark, is_shown=True))
    return names


def _telling_depth(sources: Sequence[_Source]) -> int:
    """Return the number of last path components that distinguish as many sources as their whole paths do."""

    def distinct(depth: int) -> int:
        return len({(source.preparation, _ends(source.paths, depth)) for source in sources})

    depth, most = 1, distinct(0)
    while distinct(depth) < most:
        depth += 1
    return depth


def _ends(paths: Pairs, depth: int) -> Pairs:
    """Return the last components of each path; all of them for a depth of 0."""
    return tuple((key, "/".join(re.split(r"[\\/]", path.rstrip("\\/"))[-depth:])) for key, path in paths)


def _mark(source: _Source) -> str:
    """Return the start of a fingerprint. For an older record it is a hash of what that states."""
    fingerprint = source.fingerprint or hashlib.sha256(repr(source).encode()).hexdigest()
    return fingerprint.removeprefix(OF_FOLDER).rpartition(DETAILS)[2][:8]


def _doubts(data_set: _DataSet) -> Iterator[str]:
    """Yield a remark if the records do not prove that the sources of a data set are the same."""
    fingerprints = {source.fingerprint for source in data_set.sources}
    depth = _telling_depth(data_set.sources)
    ends = dict.fromkeys(" ".join(path for _, path in _ends(each.paths, depth)) for each in data_set.sources)
    first, *others = (end or "the default data" for end in ends)
    advice = "If the data differ, report these runs separately."
    if None in fingerprints and others:
        yield (
            f"{first} and {others[0]} count as copies of the same data, because some runs, such as those of 0.15 "
            f"and earlier, have no fingerprint of their data. {advice}"
        )
    elif len(fingerprints - {None}) > 1 and len({each.paths for each in data_set.sources}) == len(data_set.sources):
        other = next(each for each in data_set.sources if each.fingerprint != data_set.first.fingerprint)
        name = " ".join(path for _, path in _ends(other.paths, depth))
        yield f"{first} and {name} differ, but count as the same data, because their runs spell them alike. {advice}"
    elif len(fingerprints - {None}) > 1:
        yield f"The files in {first} have changed between runs, which still count as runs on the same data. {advice}"
