"""Data are read as their repositories publish them: cloned, or as GitHub's archives."""

import gzip
import shutil
from pathlib import Path

import pytest
import torch
from hydra.utils import instantiate

from recipes.configuration.tables import composed
from recipes.images import Cifar10
from recipes.storage.lines import read_text
from recipes.storage.sources import text_folder
from tests.recipes.data import write_tree


def downloaded(clone: Path, kind: str) -> str:
    return str(clone) if kind == "clone" else shutil.make_archive(str(clone), kind, clone.parent, clone.name)


@pytest.mark.parametrize("kind", ["clone", "zip", "gztar"])
def test_multi30k_needs_no_overrides(kind, tmp_path):
    pytest.importorskip("fairseq_cli")
    clone, splits = tmp_path / "dataset-master", {"train": "train", "valid": "val", "test": "test_2016_flickr"}
    for task in ("task1", "task2"):
        (raw := clone / "data" / task / "raw").mkdir(parents=True)
        for name in (f"{split}.{language}" for split in splits.values() for language in ("en", "de")):
            (raw / f"{name}.gz").write_bytes(gzip.compress(f"{task} {name}".encode()))
    root, config = downloaded(clone, kind), composed("multi30k_scaled/lean").data.text
    config.cache = str(tmp_path / "cache")
    files = instantiate(config).files(root, "en", "de")
    assert [read_text(files[f"{split}.de"]) for split in splits] == [f"task1 {name}.de" for name in splits.values()]
    with pytest.raises(FileNotFoundError, match=r"No dev\.en\.gz.* val\.en\.gz in en. `git clone .*Elliott"):
        instantiate(config, valid="dev").files(root, "en", "de")


def test_an_archive_of_other_text_is_refused_every_time(tmp_path):
    (tmp_path / "other").mkdir()
    archive = downloaded(tmp_path / "other", "zip")
    for _ in range(2):
        with pytest.raises(ValueError, match="Extract it"):
            text_folder(archive, tmp_path / "cache")


def test_images_are_the_same_in_a_zip_and_in_a_clone_whose_cache_ignores_git(tmp_path):
    clone, cache = tmp_path / "images-master", tmp_path / "cache"
    write_tree(clone, train=2, held_out=1)
    (clone / ".git").mkdir()
    first = Cifar10(str(clone), cache=cache).read()
    (clone / ".git" / "FETCH_HEAD").touch()
    Cifar10(str(clone), cache=cache).read()
    assert len(list(cache.iterdir())) == 1
    torch.testing.assert_close(Cifar10(downloaded(clone, "zip"), cache=cache).read(), first)


def test_the_default_text_is_found_in_any_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    data = instantiate(composed("text/slowmo").data)
    data.prepare_data()
    data.setup("fit")
    assert sum(map(len, data.parts.values())) == 35_107
