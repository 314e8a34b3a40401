"""A copy of some data has their fingerprint wherever it lies, and other data of the same size have another."""

import gzip
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import lightning as L
import numpy as np
import pytest

from recipes.configuration import fingerprint as fingerprints
from recipes.configuration.fingerprint import Digest, data_identity
from recipes.images import MNIST, Cifar10, Digits, ImageNet
from recipes.text import TextFile
from tests.recipes.data import write_mnist, write_tree

TEXT = "to be or not to be\n" * 100


@pytest.fixture(autouse=True)
def in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fingerprint(module, **paths):
    return data_identity(paths, module)["data_fingerprint"]


def of_text(name, content, **settings):
    Path(name).write_bytes(content)
    module = TextFile(name, length=4, **settings)
    module.setup("fit")
    return fingerprint(module, path=name)


def of_images(kind, root):
    return fingerprint(kind(root, cache="cache") if kind is Cifar10 else kind(root), root=root)


def change_last_byte(path):
    content = Path(path).read_bytes()
    Path(path).write_bytes(content[:-1] + bytes([content[-1] ^ 1]))


def test_a_text_keeps_its_fingerprint_under_another_name_and_saved_in_another_way():
    saved = {"a.txt": TEXT.encode(), "b.txt": TEXT.replace("\n", "\r\n").encode("utf-8-sig")}
    saved["c.txt.gz"] = gzip.compress(TEXT.encode())
    assert len({of_text(name, content) for name, content in saved.items()}) == 1


def test_texts_of_equal_size_have_different_fingerprints():
    texts = TEXT, TEXT[:1500] + TEXT[1500:].replace("or", "ro", 1), TEXT[:-3] + "eb\n", TEXT.upper()
    assert len({of_text("input.txt", text.encode()) for text in texts}) == len(texts)


@pytest.mark.parametrize("kind", [Cifar10, ImageNet])
def test_one_other_image_or_label_changes_the_fingerprint_of_a_tree(kind):
    write_tree(Path("original"), train=2, held_out=1, size=8)
    for name in ("copy", "image", "label"):
        shutil.copytree("original", name)
    shutil.copy("image/train/cat/0000.jpg", "image/train/cat/0001.jpg")
    shutil.move("label/train/cat/0000.jpg", "label/train/bird/0002.jpg")
    original, copy, *others = (of_images(kind, root) for root in ("original", "copy", "image", "label"))
    assert original == copy
    assert len({original, *others}) == 3


def test_one_other_pixel_changes_the_fingerprint_of_mnist():
    for root in ("original", "copy", "other"):
        write_mnist(Path(root))
    change_last_byte("other/MNIST/raw/t10k-images-idx3-ubyte")
    assert of_images(MNIST, "original") == of_images(MNIST, "copy") != of_images(MNIST, "other")


def test_data_that_are_only_sampled_must_also_keep_their_name(monkeypatch):
    monkeypatch.setattr(fingerprints, "MOST_FILES", 2)
    write_tree(Path("a/images"), train=2, held_out=1, size=8)
    for root in ("b/images", "a/altered"):
        shutil.copytree("a/images", root)
    change_last_byte("a/altered/train/cat/0001.jpg")  # which is not in the sample
    assert of_images(ImageNet, "a/images") == of_images(ImageNet, "b/images") != of_images(ImageNet, "a/altered")


def test_a_large_array_is_sampled_over_its_whole_length(monkeypatch):
    monkeypatch.setattr(fingerprints, "BLOCK_BYTES", 4)
    monkeypatch.setattr(fingerprints, "MOST_BYTES", 16)

    def digest(changed):
        made = Digest()
        made.add_array((np.arange(64) == changed).astype(np.uint8))
        assert made.is_partial
        return str(made)

    read = [index for index in range(64) if digest(index) != digest(-1)]
    assert read == [start + offset for start in (0, 16, 32, 48) for offset in range(4)]


@pytest.mark.parametrize("path", ["data", "data/train.csv"])
def test_the_file_or_folder_of_a_custom_module_is_hashed(path):
    for place, content in (("a", "1,2"), ("copy", "1,2"), ("other", "2,1")):
        Path(place, "data").mkdir(parents=True)
        Path(place, "data/train.csv").write_text(content)
    Path("copy/data/.DS_Store").touch()
    Path("copy/data/dangling").symlink_to("nowhere")
    a, copy, other = (fingerprint(L.LightningDataModule(), path=f"{place}/{path}") for place in ("a", "copy", "other"))
    assert a == copy != other


def test_data_that_are_not_on_this_machine_are_told_apart_by_their_whole_name():
    assert len({fingerprint(L.LightningDataModule(), path=f"{owner}/wiki") for owner in "ab"}) == 2


def test_a_subclass_without_a_path_has_no_fingerprint_since_it_may_draw_its_data_from_the_seed():
    class Drawn(Digits):
        pass

    assert fingerprint(Drawn()) is None


def write_pets(root, labels="0,1,0"):
    Path(root, "images").mkdir(parents=True)
    Path(root, "README.md").write_text("Cats and dogs.")
    Path(root, "labels.csv").write_text(labels)
    for number in range(600):
        Path(root, f"images/{number}.jpg").write_text(str(number))


def test_other_labels_and_a_file_of_another_size_outside_the_sample_change_the_fingerprint_of_a_folder():
    for place, labels in {"a": "0,1,0", "copy": "0,1,0", "noisy": "1,1,0", "longer": "0,1,0"}.items():
        write_pets(f"{place}/pets", labels)
    Path("longer/pets/images/99.jpg").write_text("a larger image")
    a, copy, *others = (fingerprint(object(), root=f"{place}/pets") for place in ("a", "copy", "noisy", "longer"))
    assert a == copy
    assert len({a, *others}) == 3
    assert {each.partition(fingerprints.DETAILS)[0] for each in (a, *others)} == {OF_0_16}


OF_0_16 = "folder:791f956a8e7cbe25"
"""The fingerprint that version 0.16 gives the folder of ``write_pets``."""


def test_an_image_of_another_size_outside_the_sample_changes_the_fingerprint_of_a_tree(monkeypatch):
    monkeypatch.setattr(fingerprints, "MOST_FILES", 2)
    write_tree(Path("a/images"), train=2, held_out=1, size=8)
    shutil.copytree("a", "b")
    with open("b/images/train/cat/0001.jpg", "ab") as file:
        file.write(b"\0")
    assert of_images(ImageNet, "a/images") != of_images(ImageNet, "b/images")


@pytest.mark.parametrize(("seconds_per_call", "left"), [(1.0, None), (0.1, OF_0_16)])
def test_on_a_slow_file_system_the_hash_that_runs_out_of_time_is_left_out(seconds_per_call, left, monkeypatch):
    write_pets("pets")
    clock = [0.0]

    def slow(call):
        def slowed(*arguments, **options):
            clock[0] += seconds_per_call
            return call(*arguments, **options)

        return slowed

    monkeypatch.setattr(fingerprints, "time", SimpleNamespace(monotonic=lambda: clock[0]))
    monkeypatch.setattr(os, "stat", slow(os.stat))
    monkeypatch.setattr(os, "fstat", slow(os.fstat))
    with pytest.warns(UserWarning, match="Reading pets took more than 60 s"):
        assert fingerprint(object(), root="pets") == left
    assert clock[0] < fingerprints.MOST_SECONDS + 2
