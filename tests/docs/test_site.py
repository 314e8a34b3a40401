"""The site: it builds without a warning, and all its links lead somewhere."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import ROOT

pytest.importorskip("mkdocs", reason="needs what `make docs` installs")
sys.path.insert(0, str(ROOT / "docs"))

from site_hooks import dead_links


def test_dead_links_are_found(tmp_path: Path):
    (tmp_path / "a").mkdir()
    (tmp_path / "picture.png").touch()
    (tmp_path / "index.html").write_text(
        '<h1 id="top"></h1> <a href="a/#there">1</a> <a href="#top">2</a> <img src="picture.png"> <a href="https://x/y">3</a>'
        '<a href="a/#gone">4</a> <a href="b/">5</a> <a href="#gone">6</a>'
    )
    (tmp_path / "a" / "index.html").write_text('<p id="there"></p> <a href="..">1</a> <a href="../code.py">2</a>')
    dead = ["a/index.html: ../code.py", "index.html: #gone", "index.html: a/#gone", "index.html: b/"]
    assert dead_links(tmp_path) == dead


@pytest.mark.docs
def test_every_link_of_the_built_site_leads_somewhere(tmp_path: Path):
    build = [sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet", "--site-dir", str(tmp_path)]
    done = subprocess.run(build, cwd=ROOT, capture_output=True, text=True, check=False)
    assert not done.returncode, done.stderr
    assert (tmp_path / "index.html").is_file()
    assert "url=../speed/#stragglers" in (tmp_path / "recipes/results/stragglers/index.html").read_text()
    assert not dead_links(tmp_path)
