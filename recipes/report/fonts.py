"""Finds fonts for the characters that matplotlib's default font lacks, such as Chinese ones.

Without such a font, PNG and PDF show code points such as ``<4E2D>``.
"""

from collections.abc import Collection
from functools import cache
from pathlib import Path

from matplotlib import font_manager
from matplotlib.ft2font import FT2Font


def lacking(text: str) -> frozenset[str]:
    """Return the characters of a text that the default font cannot draw."""
    font = font_manager.get_font(font_manager.findfont(font_manager.FontProperties()))
    return frozenset(each for each in text if not each.isascii() and not font.get_char_index(ord(each)))


@cache
def fallbacks(characters: frozenset[str]) -> tuple[tuple[str, ...], frozenset[str]]:
    """Return the families of installed fonts that have some characters, and the characters that none of them has."""
    families: list[str] = []
    # Matplotlib's own list of fonts is cached on disk, and misses those that were installed after its first use.
    paths = sorted(font_manager.findSystemFonts(), key=lambda path: ("Regular" not in Path(path).name, path))
    for path in paths:
        if not characters:
            break
        try:
            font = FT2Font(path)
            if found := {each for each in characters if font.get_char_index(ord(each))}:
                font_manager.fontManager.addfont(path)
                families.append(font.family_name)
                characters -= found
        except OSError, RuntimeError:  # a damaged font, or one of bitmaps
            continue
    return tuple(families), characters


def escaped(text: str, characters: Collection[str]) -> str:
    """Return a text with some characters as their code points, which unlike empty boxes differ from each other."""
    return "".join(f"<{ord(each):04X}>" if each in characters else each for each in text)
