"""What the tests of the recipes share."""

import pytest
from matplotlib.figure import Figure

from recipes.report import plots


@pytest.fixture
def without_rendering(monkeypatch):
    """Let reports plot their curves but write empty pictures. Rendering is most of the time of a report."""

    def picture(name, caption, plot):
        plot(Figure().subplots())
        return plots.Picture(name, caption, b"", b"", "<svg/>")

    monkeypatch.setattr(plots, "_picture", picture)
