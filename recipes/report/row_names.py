"""Names the rows of a table and the lines of a plot by the settings that distinguish them."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from recipes.configuration.overrides import rounded
from recipes.report import parts
from recipes.storage.record import SWEPT
lazy from recipes.report.runs import Group

NUMBERS = {f"strategy.algorithm.{name}": name for name in SWEPT}
"""The fields of a record that stand for a setting, by config key."""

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


class Renaming(NamedTuple):
    """A user's label for the start of a row's name.

    Attributes:
        words: the number of the name's comma-separated parts that the label replaces.
        label: the label.
    """

    words: int
    label: str

    def of(self, name: str) -> str:
        """Return a name with its start replaced."""
        return ", ".join([self.label, *name.split(", ")[self.words :]])


Words = tuple[str | Setting, ...]
"""The parts of a name, which starts with its stem."""


class RowNames:
    """The names of a problem's groups. Building them takes time in proportion to the number of groups.

    Args:
        groups: the problem's groups.

    Attributes:
        common: the overrides that all groups share.
        exceptions: for each override that three or more groups share and one lacks, that group if its stem is unique.
        edited: by group, the settings that distinguish it from others with the same overrides.
        keys: the config keys in all names.
        names: by group, its name in the files of tables.
        labels: by group, its name in legends, in rankings and on the page, where ``slow_momentum`` is rounded too.
    """

    def __init__(self, groups: Sequence[Group]) -> None:
        namesakes = by_stem(groups)
        counts = Counter(setting for group in groups for setting in group.changed)
        self.common = tuple(sorted(setting for setting, count in counts.items() if count == len(groups)))
        self.exceptions: dict[str, Group] = {}
        for setting in sorted(setting for setting, count in counts.items() if count == len(groups) - 1 >= 3):
            lacking = next(group for group in groups if setting not in group.changed)
            if len(namesakes[stem(lacking)]) == 1:
                self.exceptions[setting] = lacking
        self.edited: dict[Group, dict[str, Any]] = {}
        words = {group: own for alike in namesakes.values() for group, own in self._words(alike)}
        self.keys = _keys(words.values())
        self.names = dict(zip(words, _spelled([*words.values()], exact=SWEPT), strict=True))
        self.labels = dict(zip(words, _spelled([*words.values()]), strict=True))

    def _words(self, groups: Sequence[Group]) -> Iterable[tuple[Group, Words]]:
        """Return the groups of one stem with the parts of their names, and note their edits."""
        numbers = [name for name in SWEPT if len({getattr(group.record, name) for group in groups}) > 1]
        stated_once = {*self.common, *self.exceptions}
        called: list[Words] = []
        for group, history in zip(groups, _histories(groups), strict=True):
            swept = [Setting(name, str(getattr(group.record, name))) for name in numbers]
            apart = [Setting.parse(setting) for setting in group._changed_in_every_run if setting not in stated_once]
            called.append((stem(group), *swept, *apart, *history))
        edits = _edits(called, [group.settings for group in groups])
        self.edited |= zip(groups, edits, strict=True)
        return zip(groups, _with_edits(called, edits), strict=True)


def line_names(
    lines: Mapping[tuple[Group, ...], Mapping[str, Any]], heads: Sequence[str], axis: str, row_keys: Iterable[str]
) -> list[str]:
    """Return a name for each line of a sweep plot: its head, and the settings that tell it from others of that head.

    Args:
        lines: the groups of each line, which differ only along the axis, with their other settings.
        heads: the strategy of each line, or the user's label.
        axis: the config key of the horizontal axis.
        row_keys: the config keys in the names of the rows.
    """
    overridden = sorted({Setting.parse(setting).key for line in lines for group in line for setting in group.changed})
    keys = [key for key in (*NUMBERS, *overridden) if key != axis]
    values = [{key: _value_along(line, key) for key in keys} for line in lines]
    called: list[Words] = []
    for head, own, history in zip(heads, values, _histories([line[0] for line in lines]), strict=True):
        namesakes = [other for other, its_head in zip(values, heads, strict=True) if its_head == head]
        apart = [key for key in keys if own[key] and any(other[key] != own[key] for other in namesakes)]
        called.append((head, *(Setting(NUMBERS.get(key, key), own[key]) for key in apart), *history))
    return _spelled(_with_edits(called, _edits(called, [*lines.values()])), other_keys=row_keys)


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


def _spelled(names: Sequence[Words], exact: Collection[str] = (), other_keys: Iterable[str] = ()) -> list[str]:
    """Spell names with short keys and rounded values, as far as they stay distinct.

    Args:
        names: the words of each name.
        exact: the keys whose values are never rounded.
        other_keys: further keys with which no short key may be confused.
    """
    short = short_keys(_keys(names).union(other_keys))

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


def _keys(names: Iterable[Words]) -> set[str]:
    return {word.key for words in names for word in words if isinstance(word, Setting)}


def short_keys(keys: Collection[str]) -> dict[str, str]:
    """Return the shortest end of each dotted key that no other key has."""

    def ends(key: str) -> list[str]:
        names = key.split(".")
        return [".".join(names[start:]) for start in reversed(range(len(names)))]

    counts = Counter(end for key in keys for end in ends(key))
    return {key: next((end for end in ends(key) if counts[end] == 1), key) for key in keys}


def numbered(names: Iterable[str]) -> list[str]:
    """Append a number to each repetition of a name."""
    seen: Counter[str] = Counter()
    found = []
    for name in names:
        seen[name] += 1
        found.append(name if seen[name] == 1 else f"{name} ({seen[name]})")
    return found
