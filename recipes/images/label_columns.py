"""Finds the columns of labels and of predictions by the titles in a list's header."""

import re
from collections.abc import Sequence
from functools import lru_cache

TRUTH = {"true", "truth", "groundtruth", "ground", "gt", "actual"}

LABEL = {"label", "labels", "class", "classname", "classid", "target", "category", "synset", "wnid"}

PREDICTION = {"pred", "preds", "predicted", "prediction", "predictions", "guess", "output", "hat"}

KAGGLE = "predictionstring"
"""The title of the true labels in Kaggle's list."""


def prediction_columns(titles: Sequence[str]) -> list[int]:
    """Return the indices of the columns that hold a model's predictions."""
    return [index for index, title in enumerate(titles) if _words(title) & PREDICTION]


def label_columns(titles: Sequence[str], image: int | None = None) -> list[int]:
    """Return the indices of the columns that hold labels. ``true_label`` takes precedence over ``label``.

    Args:
        titles: the header.
        image: the index of the images' column, which may be titled ``name``.
    """
    left_out = (image, *prediction_columns(titles))
    columns = {index: _words(title) for index, title in enumerate(titles) if index not in left_out}
    labels = [index for index, words in columns.items() if words & LABEL or words == {"name"}]
    truths = [
        index for index, words in columns.items() if words & TRUTH and (index in labels or words <= TRUTH | {"y"})
    ]
    return truths or labels


@lru_cache(maxsize=256)
def _words(title: str) -> frozenset[str]:
    """Return the words of a title such as ``true_label`` or ``ClassName``, in lower case."""
    if title.lower() == KAGGLE:
        return frozenset({"label"})
    return frozenset(word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", title))
