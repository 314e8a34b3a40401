"""The line with which a benchmark's report names the versions that measured it."""

from collections.abc import Iterable

from lightning_slowmo import __version__


def stamp(versions: Iterable[str] = (__version__,)) -> str:
    """Return a last paragraph for Markdown that ends with a line break."""
    return f"\nMeasured with {' and '.join(f'lightning_slowmo {each}' for each in dict.fromkeys(versions))}.\n"
