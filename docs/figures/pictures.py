"""The pictures in ``docs/images`` that are drawn from result rows.

Pixels differ between versions of matplotlib, so each file carries a digest of what it shows.
"""

import hashlib
import json
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from PIL import Image
from PIL.PngImagePlugin import PngInfo

from benchmarks.result_rows import Row
from benchmarks.step_time import report as step_time
from benchmarks.stragglers import report as stragglers
from docs.figures import choice, overview
from docs.figures.tables import ROOT, load

IMAGES = ROOT / "docs" / "images"


@dataclass(frozen=True)
class Picture:
    """A picture, which ``plot(rows, path, **options)`` writes."""

    plot: Callable[..., None]
    rows: list[Row]
    options: dict[str, Any] = field(default_factory=dict)

    @property
    def digest(self) -> str:
        """The hash of the rows and the options."""
        return hashlib.sha256(json.dumps([self.rows, self.options]).encode()).hexdigest()

    def is_in(self, path: Path) -> bool:
        """Return whether a file shows these rows."""
        return path.exists() and self.digest.encode() in path.read_bytes()

    def save(self, path: Path) -> None:
        """Draw the picture, and add its digest to the file."""
        self.plot(self.rows, path, **self.options)
        text = PngInfo()
        text.add_text("Source", self.digest)
        with Image.open(path) as image:
            image.save(path, pnginfo=text, optimize=True)


def pictures() -> dict[Path, Picture]:
    """Return the pictures by their files."""
    return {
        IMAGES / "overview.png": Picture(overview.draw, overview.figures()),
        IMAGES / "choice.png": Picture(choice.draw, _of_last_machine("speed/choice"), {"limits": choice.limits()}),
        IMAGES / "step_time.png": Picture(_draw_step_time, _of_last_machine("speed/step_time")),
        IMAGES / "stragglers.png": Picture(_draw_stragglers, load("speed/stragglers")),
    }


def _of_last_machine(name: str) -> list[Row]:
    return load(name, machine=load(name)[-1]["machine"])


def _draw_step_time(rows: list[Row], path: Path) -> None:
    step_time.draw(step_time.timings_of(rows), path)


def _draw_stragglers(rows: list[Row], path: Path) -> None:
    results = stragglers.results_of(rows)
    stragglers.draw(results, *stragglers.computed(results), path)
