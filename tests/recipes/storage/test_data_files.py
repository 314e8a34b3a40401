"""Which changes at a data module's paths are edits of its data."""

import os
import shutil
from pathlib import Path

import pytest

from recipes.storage import data_files
from recipes.storage.data_files import Writes, are_edited, listing_of, signatures_of

FOLDER = {"images": "pets"}


@pytest.fixture(autouse=True)
def pets(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    write("pets/labels.csv", "0,1")
    for number in range(8):
        write(f"pets/train/{number}.jpg", f"image {number}")
        os.utime(f"pets/train/{number}.jpg", (1000 + number, 1000 + number))
    for folder in ("pets", "pets/train"):
        os.utime(folder, (2000, 2000))


def write(name, text):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


def is_edit(data, change):
    before = signatures_of(listing_of(data))
    change()
    return are_edited(before, signatures_of(listing_of(data)))


def copy_anew():
    shutil.move("pets", "old")
    shutil.copytree("old", "pets", copy_function=shutil.copyfile)
    for folder in ("pets", "pets/train"):
        os.utime(folder)


@pytest.mark.parametrize(
    "data",
    [FOLDER, {"set": {"where": "pets/labels.csv"}}, {"files": ["absent", "pets/labels.csv"]}, {"x": "pets/*.csv"}],
)
def test_a_path_counts_under_any_key(data):
    assert is_edit(data, lambda: write("pets/labels.csv", "1,0"))


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda: write("pets/train/8.jpg", "image 8"), True),
        (lambda: os.remove("pets/train/3.jpg"), True),
        (lambda: os.rename("pets/labels.csv", "pets/labels.tsv"), True),
        (lambda: os.utime("pets/train/3.jpg"), False),
        (lambda: write("pets/README.md", "Pets"), False),
        (lambda: write("pets/train/.DS_Store", ""), False),
        (copy_anew, False),
    ],
)
def test_content_and_names_count_but_not_times_or_files_of_a_new_kind(change, expected):
    assert is_edit(FOLDER, change) == expected


def test_the_code_and_the_runs_in_a_projects_folder_are_no_data():
    def work(text):
        for name in ("model.py", "runs/1/resolved_config.yaml", "runs/1/result.json"):
            write(name, text)

    work("first")
    write("shared/other.bin", "")
    assert not is_edit({"root": "."}, lambda: work("second"))
    assert not is_edit({"cache_dir": "shared"}, lambda: write("shared/other.bin", "of another program"))
    assert is_edit({"root": "."}, lambda: write("pets/labels.csv", "1,0"))


@pytest.mark.parametrize(("data", "name"), [(FOLDER, "0"), (FOLDER, "3"), ({"file": "pets/train/3.jpg"}, "3")])
def test_the_times_of_sampled_files_show_an_edit_but_do_not_count_for_a_fresh_copy(data, name, monkeypatch):
    monkeypatch.setattr(data_files, "WHOLE_BYTES", 4)
    for limit, value in {"MOST_FILES": 2, "MOST_BYTES": 2, "BLOCK_BYTES": 1}.items():
        monkeypatch.setattr(data_files.fingerprint, limit, value)
    assert is_edit(data, lambda: write(f"pets/train/{name}.jpg", f"iMage {name}"))
    assert not is_edit(data, copy_anew)


def test_a_download_is_the_modules_until_the_user_edits_it():
    def download():
        with Writes(FOLDER):
            write("pets/more.csv", "1")

    assert not is_edit(FOLDER, download)
    assert is_edit(FOLDER, lambda: write("pets/more.csv", "10"))


def test_data_are_the_same_after_the_cache_has_been_cleared(monkeypatch):
    with Writes(FOLDER):
        write("pets/more.csv", "1")
    assert not is_edit(FOLDER, lambda: monkeypatch.setenv("XDG_CACHE_HOME", "empty"))


def test_an_edit_during_training_is_not_taken_for_the_modules():
    def train(labels):
        with Writes(FOLDER) as writes:
            writes.note()
            write("pets/labels.csv", labels)

    assert is_edit(FOLDER, lambda: train("1,0,1"))
    assert is_edit(FOLDER, lambda: write("pets/labels.csv", "1"))


def test_a_slow_file_system_gives_a_warning_and_no_verdict(monkeypatch):
    with pytest.warns(UserWarning, match="an edit may go unnoticed"):
        assert not is_edit(FOLDER, lambda: monkeypatch.setattr(data_files.fingerprint, "MOST_SECONDS", -1))
