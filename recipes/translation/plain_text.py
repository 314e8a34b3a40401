"""Turns translations and their references into plain text of the same kind, which BLEU can compare."""

import re
from collections.abc import Callable, Sequence

import recipes.translation.quiet_fairseq  # noqa: F401  # isort: skip
from fairseq.data.data_utils import post_process

SUBWORD_NMT, SENTENCEPIECE = "@@ ", "sentencepiece"
"""fairseq's names for the two usual encodings."""

SAMPLE = 200
"""Number of sentences by which the form of a text is judged."""

ENCODED = re.compile(r"@@( |$)|\u2581| ##\w|\u0120|</w>|_EOW|\uffed|^\d+( \d+)+$")
"""The marks of subword-nmt, SentencePiece, WordPiece, byte-level BPE, word endings and OpenNMT, and lines of ids."""


def encoding_of(lines: Sequence[str]) -> str | None:
    """Return the encoding whose mark is in more than a tenth of some lines; None if there is none.

    Example:
        >>> encoding_of(["Garten@@ zwerg"]), encoding_of(["\u2581Garten zwerg"]), encoding_of(["Gartenzwerg"])
        ('@@ ', 'sentencepiece', None)
    """
    for encoding, mark in ((SUBWORD_NMT, "@@ "), (SENTENCEPIECE, "\u2581")):
        if sum(mark in line for line in lines) > len(lines) / 10:
            return encoding
    return None


def is_encoded(lines: Sequence[str]) -> bool:
    """Return whether more than a tenth of some lines have the marks of any known encoding."""
    return sum(bool(ENCODED.search(line)) for line in lines) > len(lines) / 10


def joined(line: str, encoding: str | None) -> str:
    """Return a line with its pieces joined into words."""
    return post_process(line, encoding)


def form_of(references: Sequence[str], targets: Sequence[str], encoding: str, detokenize: Callable[[str], str]) -> str:
    """Return the stage of decoding at which the most targets equal their references. Among equals, the last wins.

    Args:
        references: the lines of a file of references.
        targets: the tokens of the same sentences, separated by spaces.
        encoding: the targets' encoding.
        detokenize: the function that undoes the tokenization.

    Returns:
        ``"pieces"``, ``"words"`` for joined pieces, or ``"text"`` for detokenized words.
    """
    words = [joined(line, encoding) for line in targets]
    stages = {"text": [detokenize(line) for line in words], "words": words, "pieces": targets}

    def matches(stage: str) -> int:
        return sum(ours.split() == theirs.split() for ours, theirs in zip(stages[stage], references, strict=False))

    return max(stages, key=matches)
