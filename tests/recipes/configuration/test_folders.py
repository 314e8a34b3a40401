"""A URL is refused as an output folder, and every path is accepted."""

from argparse import ArgumentTypeError
from pathlib import Path

import pytest

from recipes.configuration.folders import output_folder


@pytest.mark.parametrize(
    ("url", "fix"),
    [("s3://bucket/run", "Mount"), ("simplecache::gs://bucket", "Mount"), ("file:///runs", "without file://")],
)
def test_a_url_is_refused_with_its_fix(url, fix):
    with pytest.raises(ArgumentTypeError, match=f"^{url} is a URL.*{fix}"):
        output_folder(url)


@pytest.mark.parametrize("path", ["runs", "/mnt/s3/run", "runs/12:30", "s3:/bucket/run", "./s3://bucket", "C://runs"])
def test_a_path_is_accepted(path):
    assert output_folder(path) == Path(path)


def test_a_tilde_is_the_home_folder_unless_the_folder_exists_under_that_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("~/earlier").mkdir(parents=True)
    assert output_folder("~/new") == Path.home() / "new"
    assert output_folder("~/earlier") == Path("~/earlier")
