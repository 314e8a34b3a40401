"""Selects few combinations from a product of options, in which a fault of one option or of two still shows."""

from collections import Counter
from itertools import combinations, cycle, islice, product


def pairwise(*options, given=()):
    """Return tuples with one value of each option, in which every two values of different options meet.

    The result starts with the ``given`` tuples.
    """
    options = [list(values) for values in options]
    rows = list(product(*(range(len(values)) for values in options)))
    pairs = {row: set(combinations(enumerate(row), 2)) for row in rows}
    missing, chosen = set().union(*pairs.values()), [*given]
    missing.difference_update(*(pairs[tuple(map(list.index, options, values, strict=True))] for values in given))
    uses = Counter()  # among equally good rows, those with rare values come first
    while missing:
        best = max(rows, key=lambda row: (len(pairs[row] & missing), -sum(map(uses.__getitem__, enumerate(row)))))
        uses.update(enumerate(best))
        missing -= pairs[best]
        chosen.append(tuple(values[index] for values, index in zip(options, best, strict=True)))
    return chosen


def each_value(*options):
    """Return as many tuples as the longest option has values, in which every value occurs.

    This is for options that no code combines, such as an algorithm and the kind of a non-finite number.
    """
    options = [list(values) for values in options]
    return list(islice(zip(*map(cycle, options), strict=True), max(map(len, options))))
