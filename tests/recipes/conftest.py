"""What the tests of the recipes share."""

import gc
from pathlib import Path

import pytest
from matplotlib.figure import Figure

from recipes.report import plots
from recipes.training import job


@pytest.fixture(autouse=True, scope="module")
def short_collections():
    """Hide what earlier files have left from the full garbage collections with which the recipes end their runs."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def known_commit():
    """Ask git for the commit of this checkout, which no test edits, once for a file and not for each run."""
    root, commit = Path(__file__).parents[2], job.commit
    own = commit(root)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(job, "commit", lambda top: own if top == root else commit(top))
        yield


@pytest.fixture
def without_rendering(monkeypatch):
    """Let reports plot their curves but write empty pictures. Rendering is most of the time of a report."""

    def picture(name, caption, plot):
        plot(Figure().subplots())
        return plots.Picture(name, caption, b"", b"", "<svg/>")

    monkeypatch.setattr(plots, "_picture", picture)
