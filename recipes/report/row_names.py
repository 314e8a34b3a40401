"""Names the rows of a table and the lines of a plot by the settings that distinguish them."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from recipes.configuration.overrides import rounded
from recipes.report import parts
from recipes.storage.record import SWEPT
lazy from recipes.report.runs import Group

SYMBOLS = {"sync_every": "τ", "slow_momentum": "β"}

OLDER = "by an older version"
"""The phrase for runs whose records have no settings, beside namesakes that do."""


class Setting(NamedTuple):
    """A config key and its value, both in full."""

    key: str
    value: str

    @classmethod
    def parse(cls, text: str) -> Setting:
        """Return the setting of ``key=value``."""
        key, _, value = text.partition("=")
        return cls(key, value)


Words = tuple[str | Setting, ...]
"""The parts of a name, which starts with its stem."""


class RowNames:
    """The names of a problem's groups. Building them takes time in proportion to the number of groups.

    Args:
        groups: the problem's groups.

    Attributes:
        common: the overrides that all groups share.
        exceptions: for each override that three or more groups share and one lacks, that group's stem if it is unique.
        edited: by group, the settings that distinguish it from others with the same overrides.
        names: by group, its name in the files of tables.
        labels: by group, its name in legends, in rankings and on the page, where ``slow_momentum`` is rounded too.
    """

    def __init__(self, groups: Sequence[Group]) -> None:
        namesakes = by_stem(groups)
        counts = Counter(setting for group in groups for setting in group.changed)
        self.common = tuple(sorted(setting for setting, count in counts.items() if count == len(groups)))
        self.exceptions: dict[str, str] = {}
        for setting in sorted(setting for setting, count in counts.items() if count == len(groups) - 1 >= 3):
            lacking = stem(next(group for group in groups if setting not in group.changed))
            if len(namesakes[lacking]) == 1:
                self.exceptions[setting] = lacking
        self.edited: dict[Group, dict[str, Any]] = {}
        self.names: dict[Group, str] = {}
        self.labels: dict[Group, str] = {}
        for alike in namesakes.values():
            self._name(alike)

    def _name(self, groups: Sequence[Group]) -> None:
        """Name the groups of one stem."""
        numbers = [name for name in SWEPT if len({getattr(group.record, name) for group in groups}) > 1]
        stated_once = {*self.common, *self.exceptions}
        called: list[Words] = []
        for group, history in zip(groups, _histories(groups), strict=True):
            swept = [Setting(name, str(getattr(group.record, name))) for name in numbers]
            apart = [Setting.parse(setting) for setting in group._changed_in_every_run if setting not in stated_once]
            called.append((stem(group), *swept, *apart, *history))
        edits = _edits(called, [group.settings for group in groups])
        words = _with_edits(called, edits)
        self.edited |= zip(groups, edits, strict=True)
        self.names |= zip(groups, _spelled(words, exact=SWEPT), strict=True)
        self.labels |= zip(groups, _spelled(words), strict=True)


def line_names(lines: Sequence[Sequence[Group]], axis: str) -> list[str]:
    """Return a distinct name for each line of a sweep plot: its strategy, and the settings in which the lines differ.

    Args:
        lines: the groups of each line, which differ only along the axis.
        axis: the hyperparameter on the horizontal axis, one of ``SWEPT``.
    """
    (other,) = set(SWEPT) - {axis}
    firsts = [line[0] for line in lines]
    numbers = defaultdict(set)
    for group in firsts:
        numbers[group.record.label].add(getattr(group.record, other))
    overridden = sorted({Setting.parse(setting).key for line in lines for group in line for setting in group.changed})
    values = [{key: _value_along(line, key) for key in overridden} for line in lines]
    keys = [key for key in overridden if len({own[key] for own in values}) > 1]
    called: list[Words] = []
    for group, own, history in zip(firsts, values, _histories(firsts), strict=True):
        label, number = group.record.label, getattr(group.record, other)
        symbol = [f"{SYMBOLS[other]} = {number:g}"] if number is not None and len(numbers[label]) > 1 else []
        called.append((label, *symbol, *(Setting(key, own[key]) for key in keys if own[key]), *history))
    along = f"strategy.algorithm.{axis}"
    settings = [{key: value for key, value in group.settings.items() if key != along} for group in firsts]
    return _numbered(_spelled(_with_edits(called, _edits(called, settings))))


def stem(group: Group) -> str:
    """Return the first word of a group's name: its experiment, or its strategy if that was chosen separately."""
    record = group.record
    if record.experiment is None:
        return record.label
    swapped = any(override.startswith("strategy=") for override in record.overrides)
    return record.label if swapped else record.experiment.rpartition("/")[2]


def by_stem(groups: Iterable[Group]) -> dict[str, list[Group]]:
    """Return the groups of each stem."""
    found = defaultdict(list)
    for group in groups:
        found[stem(group)].append(group)
    return dict(found)


def _value_along(line: Sequence[Group], key: str) -> str:
    """Return the value that all groups of a line have for a key, as far as they state one; else an empty string."""
    values = {str(value) for group in line if (value := group._value(key)) is not None}
    return values.pop() if len(values) == 1 else ""


def _histories(groups: Sequence[Group]) -> list[list[str]]:
    """Return the phrases on each group's version and earlier parts."""
    has_newer = any(group.record.settings is not None for group in groups)
    return [[OLDER] * (has_newer and group.record.settings is None) + parts.phrases(group.record) for group in groups]


def _edits(called: Sequence[Words], settings: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return for each name the settings in which its bearers differ from each other."""
    first: dict[Words, Mapping[str, Any]] = {}
    differing: dict[Words, set[str]] = defaultdict(set)
    for words, own in zip(called, settings, strict=True):
        other = first.setdefault(words, own)
        differing[words] |= {key for key in {*own, *other} if own.get(key, ...) != other.get(key, ...)}
    pairs = zip(called, settings, strict=True)
    return [{key: value for key, value in own.items() if key in differing[words]} for words, own in pairs]


def _with_edits(called: Sequence[Words], edits: Sequence[Mapping[str, Any]]) -> list[Words]:
    pairs = zip(called, edits, strict=True)
    return [(*words, *(Setting(key, str(value)) for key, value in own.items())) for words, own in pairs]


def _spelled(names: Sequence[Words], exact: Collection[str] = ()) -> list[str]:
    """Spell names with short keys and rounded values, as far as they stay distinct.

    Args:
        names: the words of each name.
        exact: the keys whose values are never rounded.
    """
    short = _short_keys({word.key for words in names for word in words if isinstance(word, Setting)})

    def spell(words: Words, in_full: Collection[str]) -> str:
        spelled = []
        for word in words:
            if isinstance(word, Setting):
                word = f"{short[word.key]}={word.value if word.key in in_full else rounded(word.value)}"
            spelled.append(word)
        return ", ".join(spelled)

    texts = [spell(words, exact) for words in names]
    counts = Counter(texts)
    return [text if counts[text] == 1 else spell(words, short) for text, words in zip(texts, names, strict=True)]


def _short_keys(keys: Collection[str]) -> dict[str, str]:
    """Return the shortest end of each dotted key that no other key has."""

    def ends(key: str) -> list[str]:
        names = key.split(".")
        return [".".join(names[start:]) for start in reversed(range(len(names)))]

    counts = Counter(end for key in keys for end in ends(key))
    return {key: next((end for end in ends(key) if counts[end] == 1), key) for key in keys}


def _numbered(names: Iterable[str]) -> list[str]:
    """Append a number to each repetition of a name."""
    seen: Counter[str] = Counter()
    found = []
    for name in names:
        seen[name] += 1
        found.append(name if seen[name] == 1 else f"{name} ({seen[name]})")
    return found
