"""Image files, batches, augmentation and networks."""

import cProfile
import io
import os
import pstats
import shutil
import subprocess

import lightning as L
import numpy as np
import pytest
import torch
import torchvision.datasets.cifar
from PIL import Image
from torch import nn

from lightning_slowmo import SimulatedStrategy
from recipes.images import Cifar10, Digits, ImageClassifier, ImageNet, files
from recipes.images.batches import Batches, CropAndFlip, skewed
from recipes.images.decoding import decoded
from recipes.images.module import views
from recipes.images.networks import CifarResNet, cifar_resnet18, mlp, small_cnn
from recipes.training.schedules import constant
from tests.recipes.data import CLASSES, write_cifar10, write_tar, write_tree

# Files ----------------------------------------------------------------------------------------------------------------


@pytest.fixture
def unchecked(monkeypatch):
    """Let torchvision take files whose checksums are not those of the real ones."""
    monkeypatch.setattr(torchvision.datasets.cifar, "check_integrity", lambda *_: True)


@pytest.mark.parametrize("root", ["data", "data/cifar-10-batches-py", "packed", "packed/cifar-10-python.tar.gz"])
def test_cifars_own_files_are_read_and_cached(root, tmp_path, unchecked, monkeypatch):
    made = write_cifar10(tmp_path / "data")
    (tmp_path / "packed").mkdir()
    write_tar(tmp_path / "data/cifar-10-batches-py", tmp_path / "packed/cifar-10-python.tar.gz")
    data = Cifar10(str(tmp_path / root), cache=str(tmp_path / "cache"))
    data.prepare_data()
    monkeypatch.setattr(files, "read_cifar10", None)  # no longer needed
    images = data.read()
    for split, expected in made.items():
        np.testing.assert_array_equal(images[f"{split}_images"].numpy(), expected)
    assert images["test_labels"].tolist() == list(range(10))
    assert images["train_images"].dtype == torch.uint8


@pytest.mark.parametrize("suffix", ["", ".tar", ".tar.gz", ".tar.xz"])
def test_a_tree_gives_the_same_as_a_folder_or_as_a_tar(tmp_path, suffix):
    write_tree(tmp_path / "tree")
    root = tmp_path / f"tree{suffix}"
    if suffix:
        write_tar(tmp_path / "tree", root)
    images = files.read_cifar10(root)
    assert images["train_images"].shape == (64, 3, 32, 32)
    assert images["test_images"].shape == (16, 3, 32, 32)
    assert images["train_labels"].tolist() == [i for i in range(len(CLASSES)) for _ in range(16)]
    shades = images["train_images"].float().view(4, -1).mean(1)
    torch.testing.assert_close(shades, torch.tensor([30.0, 90.0, 150.0, 210.0]), atol=5, rtol=0)


def test_the_order_of_a_tar_does_not_matter(tmp_path):
    import tarfile

    write_tree(tmp_path / "tree", train=3, held_out=2)
    paths = sorted((tmp_path / "tree").rglob("*.jpg"), reverse=True)
    with tarfile.open(tmp_path / "backwards.tar", "w") as archive:
        for path in paths:
            archive.add(path, arcname=f"some/folder/{path.relative_to(tmp_path / 'tree')}")
    folder, tar = files.read_tree(tmp_path / "tree"), files.read_tree(tmp_path / "backwards.tar")
    assert all(torch.equal(folder[name], tar[name]) for name in folder)


def split_sizes(data):
    """Return the number of images that the validation and test loaders of a data module yield."""
    data.trainer = L.Trainer(accelerator="cpu", logger=False, enable_checkpointing=False)
    data.prepare_data()
    data.setup("fit")
    return tuple(sum(len(labels) for _, labels in loader) for loader in (data.val_dataloader(), data.test_dataloader()))


def both_readers(root, **options):
    cache = str(root.parent / "cache")
    return Cifar10(str(root), cache=cache, **options), ImageNet(str(root), size=8, resize=8, num_workers=0, **options)


@pytest.mark.parametrize("folders", ["train valid test", "Training Validation Testing", "a/train a/val a/test"])
@pytest.mark.parametrize(("held_out", "expected"), [(0, (4, 6)), (3, (3, 6))])
def test_three_splits_are_trained_validated_and_tested_on(folders, held_out, expected, tmp_path):
    counts = zip(folders.split(), (5, 2, 3), strict=True)
    write_images(tmp_path / "data", [f"{split}/{c}/{i}.png" for split, n in counts for c in "ab" for i in range(n)])
    assert [split_sizes(data) for data in both_readers(tmp_path / "data", held_out=held_out)] == [expected] * 2


@pytest.mark.parametrize(
    ("extra", "warning", "size"),
    [
        ("test/unknown/0.png", "test/ has none of the training classes and is ignored; val/ is the test set", 2),
        ("test/0.png", "Skipping 1 images without a class folder: test/0.png", 2),
        ("validation/a/0.png", "validation/ is ignored, because val/ is the val split", 2),
    ],
)
def test_images_that_are_ignored_cause_a_warning(extra, warning, size, tmp_path):
    write_images(tmp_path / "data", [extra, *(f"{split}/{c}/0.png" for split in ("train", "val") for c in "ab")])
    for data in both_readers(tmp_path / "data"):
        with pytest.warns(UserWarning, match=warning):
            assert split_sizes(data) == (size, size)


@pytest.mark.parametrize("places", [("fold0", "fold1"), (".", "copy")])
def test_a_split_in_several_folders_is_refused_unless_their_union_is_wanted(places, tmp_path):
    names = [f"{place}/{split}/{label}/0.png" for place in places for split in ("train", "val") for label in "ab"]
    write_images(tmp_path / "data", names)
    assert [split_sizes(data) for data in both_readers(tmp_path / "data", union=True)] == [(4, 4)] * 2
    for data in both_readers(tmp_path / "data"):  # the union is in the cache by now
        with pytest.raises(ValueError, match=rf"more than one train split, in {places[0]}/, {places[1]}/.*union=true"):
            data.prepare_data()


def test_splits_that_each_have_a_folder_of_their_own_are_read_with_a_warning(tmp_path):
    write_images(tmp_path / "data", [f"of_{split}/{split}/{c}/0.png" for split in ("train", "val") for c in "ab"])
    for data in both_readers(tmp_path / "data"):
        with pytest.warns(UserWarning, match="different folders, of_train/, of_val/"):
            assert split_sizes(data) == (2, 2)


def test_images_are_kept_in_memory_if_the_cache_is_not_writable(tmp_path):
    write_tree(tmp_path, train=1, held_out=1, size=8)
    (tmp_path / "file").touch()
    with pytest.warns(UserWarning, match="file/cache cannot be written .* Set data.cache="):
        assert split_sizes(Cifar10(str(tmp_path), cache=str(tmp_path / "file" / "cache"))) == (4, 4)


@pytest.mark.parametrize("kept", [0, 0.5])
def test_a_truncated_cache_file_is_rebuilt(kept, tmp_path):
    write_tree(tmp_path / "data", train=1, held_out=1, size=8)
    data = Cifar10(str(tmp_path / "data"), cache=str(tmp_path / "cache"))
    expected = data.read()["train_images"].clone()
    (file,) = (tmp_path / "cache").iterdir()
    os.truncate(file, int(kept * file.stat().st_size))
    assert torch.equal(data.read()["train_images"], expected)


@pytest.mark.parametrize("name", ["tree.tar", "tree.tar.gz", "tree.tar.xz", "cifar-10-python.tar.gz"])
def test_a_truncated_archive_is_named(name, tmp_path):
    write_tree(tmp_path / "tree", train=4, held_out=1)
    write_tar(tmp_path / "tree", tmp_path / name)
    os.truncate(tmp_path / name, (tmp_path / name).stat().st_size // 2 + 100)
    with pytest.raises(ValueError, match=f"{name} is .* truncated"):
        files.read_cifar10(tmp_path / name)


def test_a_changed_tar_is_read_again(tmp_path):
    calls = []
    source = tmp_path / "a.tar"

    def read():
        calls.append(1)
        return {"train_images": torch.tensor(len(calls))}

    for content in ("x", "x", "longer"):
        if not source.exists() or source.read_text() != content:
            source.write_text(content)
        images = files.cached(source, tmp_path / "cache", read)
    assert len(calls) == 2
    assert images["train_images"] == 2
    assert len(list((tmp_path / "cache").iterdir())) == 2


def test_a_changed_folder_is_read_again(tmp_path):
    write_tree(tmp_path / "data", train=1, held_out=1, size=8)
    data = Cifar10(str(tmp_path / "data"), cache=str(tmp_path / "cache"))
    before = data.read()["train_images"].clone()
    Image.new("RGB", (8, 8)).save(tmp_path / "data/train/cat/0000.jpg")
    after = data.read()["train_images"]
    assert torch.equal(before[:3], after[:3])
    assert not after[3].any()


def hidden(root):
    """What macOS, Windows, notebooks and unpacked archives leave behind."""
    for name in ("train/cat/._0000.jpg", "__MACOSX/train/cat/._0000.jpg", "train/cat/.DS_Store", "train/cat/Thumbs.db"):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(b"junk")
    (root / "train/.ipynb_checkpoints").mkdir()
    (root / "train/empty").mkdir()
    shutil.copy(root / "train/bird/0000.jpg", root / "train/.ipynb_checkpoints/0000-checkpoint.jpg")


def linked(root):
    (root / "train/cat").rename(root.parent / "elsewhere")
    (root / "train/cat").symlink_to(root.parent / "elsewhere")


def deeper(root):
    (root / "train/cat/monday").mkdir()
    (root / "train/cat/0000.jpg").rename(root / "train/cat/monday/0000.jpg")
    (root / "train/cat/0001.jpg").rename(root / "train/cat/monday/0001.jpg")


def spelled_otherwise(root):
    (root / "train/cat").rename(root / "train/ca\u0301t")  # as macOS writes it
    (root / "test/cat").rename(root / "test/c\u00e1t")
    (root / "train").rename(root / "Train")
    (root / "Train/bird/0000.jpg").rename(root / "Train/bird/0000.JPEG")


@pytest.mark.filterwarnings("ignore:Skipping 1 files that are not images. train/cat/Thumbs.db")
@pytest.mark.parametrize("change", [hidden, linked, deeper, spelled_otherwise])
def test_image_folders_with_stray_files_are_read_as_the_clean_one(change, tmp_path):
    write_tree(tmp_path / "data", train=2, held_out=1, size=8)
    clean = files.read_tree(tmp_path / "data"), ImageNet(str(tmp_path / "data")).found()
    change(tmp_path / "data")
    images, found = files.read_tree(tmp_path / "data"), ImageNet(str(tmp_path / "data")).found()
    assert all(torch.equal(images[name], clean[0][name]) for name in clean[0])
    assert {split: [label for _, label in rows] for split, rows in found.items()} == {
        split: [label for _, label in rows] for split, rows in clean[1].items()
    }


def test_classes_have_their_numbers_from_the_training_images(tmp_path):
    write_tree(tmp_path, train=1, held_out=1, size=8, split="val")
    shutil.rmtree(tmp_path / "val/airplane")
    assert files.read_tree(tmp_path)["test_labels"].tolist() == [1, 2, 3]
    assert [label for _, label in ImageNet(str(tmp_path)).found()["val"]] == [1, 2, 3]
    (tmp_path / "train/cat").rename(tmp_path / "train/Cat")
    with pytest.raises(ValueError, match="/val has classes without training images: cat"):
        ImageNet(str(tmp_path)).prepare_data()


def test_links_in_a_tar_are_followed(tmp_path):
    write_tree(tmp_path / "data", train=2, held_out=1, size=8)
    os.link(tmp_path / "data/train/cat/0000.jpg", tmp_path / "data/train/cat/0002.jpg")
    write_tar(tmp_path / "data", tmp_path / "data.tar")
    assert files.read_tree(tmp_path / "data.tar")["train_labels"].tolist() == [0, 0, 1, 1, 2, 2, 3, 3, 3]


def test_sixteen_bit_images_are_not_clipped_and_exif_rotation_is_applied(tmp_path):
    Image.fromarray(np.full((2, 3), 30_000, np.uint16)).save(tmp_path / "grey.png")
    assert decoded("grey", str(tmp_path / "grey.png")).getpixel((0, 0)) == (116, 116, 116)
    turned = Image.Exif()
    turned[0x0112] = 6
    Image.new("RGB", (2, 3)).save(tmp_path / "turned.jpg", exif=turned)
    assert decoded("turned", str(tmp_path / "turned.jpg")).size == (3, 2)


@pytest.mark.parametrize(
    ("dtype", "white"), [("uint16", 255), ("uint16", 4095), ("uint16", 65535), ("int32", 2**20 - 1), ("float32", 1)]
)
def test_high_depth_images_share_a_scale_that_follows_from_the_data(dtype, white, tmp_path):
    for split in ("train", "val"):
        for label, value in (("bright", white), ("dark", white / 5)):
            (tmp_path / split / label).mkdir(parents=True)
            Image.fromarray(np.full((8, 8), value, dtype)).save(tmp_path / split / label / "0.tif")
    assert files.read_tree(tmp_path)["test_images"][:, 0, 0, 0].tolist() == [255, 51]
    data = ImageNet(str(tmp_path), num_workers=0)
    data.trainer = L.Trainer(accelerator="cpu", logger=False, enable_checkpointing=False)
    data.test_transform = lambda image: image.getpixel((0, 0))
    assert list(data.val_dataloader().dataset) == [((255, 255, 255), 0), ((51, 51, 51), 1)]


@pytest.mark.parametrize(
    ("value", "outcome", "kind"),
    [(-1000, pytest.raises, ValueError), (5000, pytest.raises, ValueError), (3, pytest.warns, UserWarning)],
)
def test_an_image_that_would_be_clipped_is_refused_and_a_black_one_is_named(value, outcome, kind, tmp_path):
    Image.fromarray(np.full((2, 2), value, np.int32)).save(tmp_path / "scan.tif")
    with outcome(kind, match=f"scan.tif has pixel values from {value} .* 0 to 4095"):
        decoded("scan.tif", str(tmp_path / "scan.tif"), white=4095)


def test_a_test_image_that_would_be_clipped_is_refused_before_training(tmp_path):
    for split, value in {"train": 4000, "val": 4000, "test": 9000}.items():
        (tmp_path / split / "a").mkdir(parents=True)
        Image.fromarray(np.full((8, 8), value, np.uint16)).save(tmp_path / split / "a/0.tif")
    with pytest.raises(ValueError, match=r"test/a/0\.tif .* would be clipped"):
        ImageNet(str(tmp_path)).train_dataloader()


def test_an_image_above_pils_pixel_limit_is_named(tmp_path, monkeypatch):
    write_images(tmp_path, ["scan.png"])
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 10)
    with pytest.raises(ValueError, match=r"scan\.png is too large: .* Scale it down"):
        decoded("scan.png", str(tmp_path / "scan.png"))


@pytest.mark.filterwarnings("ignore::UserWarning:PIL")
@pytest.mark.parametrize("suffix", [".png", ".gif", ".tif", ".webp", ".bmp", ".ppm"])
def test_a_truncated_image_of_any_format_is_named(suffix, tmp_path):
    path = tmp_path / f"photo{suffix}"
    Image.fromarray(np.random.default_rng(0).integers(256, size=(16, 16, 3), dtype=np.uint8)).save(path)
    content = path.read_bytes()
    for size in range(0, len(content) * 3 // 4, 23):
        with pytest.raises(ValueError, match=f"{path.name} cannot be read as an image"):
            decoded(path.name, io.BytesIO(content[:size]))


@pytest.mark.parametrize("content", [b"", b"<html>404</html>", None], ids=["empty", "page", "half"])
def test_a_damaged_image_is_named(content, tmp_path):
    write_tree(tmp_path / "data", train=2, held_out=1)
    path = tmp_path / "data/train/cat/0001.jpg"
    path.write_bytes(path.read_bytes()[:400] if content is None else content)
    with pytest.raises(ValueError, match=r"data/train/cat/0001.jpg cannot be read as an image: .*Remove it"):
        files.read_tree(tmp_path / "data")


def test_missing_data_says_how_to_get_it(tmp_path):
    with pytest.raises(FileNotFoundError, match=r"There is no .*nowhere.*data\.root=.*data\.download=true"):
        Cifar10(str(tmp_path / "nowhere"), cache=str(tmp_path)).prepare_data()
    (tmp_path / "empty").mkdir()
    with pytest.raises(FileNotFoundError, match=r"no images in train/<class>/.*data\.root="):
        Cifar10(str(tmp_path / "empty"), cache=str(tmp_path)).prepare_data()
    with pytest.raises(FileNotFoundError, match=r"train.*image-net\.org"):
        ImageNet(str(tmp_path / "empty")).prepare_data()
    (tmp_path / "text").write_text("no tar")
    with pytest.raises(ValueError, match="neither a folder nor a tar"):
        Cifar10(str(tmp_path / "text"), cache=str(tmp_path)).prepare_data()
    assert not list(tmp_path.glob("*.pt")), "what could not be read is not cached"


def test_downloads_only_if_allowed_and_needed(tmp_path, monkeypatch, unchecked):
    calls = []

    class Fake:
        def __init__(self, root, download):
            calls.append((root, download))
            write_cifar10(tmp_path / "data")

    real = torchvision.datasets.CIFAR10
    monkeypatch.setattr(torchvision.datasets, "CIFAR10", lambda *a, **k: (Fake if "download" in k else real)(*a, **k))
    for _ in range(2):
        Cifar10(str(tmp_path / "data"), download=True, cache=str(tmp_path / "cache")).prepare_data()
    assert calls == [(str(tmp_path / "data"), True)]
    (tmp_path / "broken off").mkdir()
    (tmp_path / "broken off" / "cifar-10-python.tar.gz").touch()
    with pytest.raises(FileExistsError):  # from the second call
        Cifar10(str(tmp_path / "broken off"), download=True).prepare_data()


@pytest.mark.parametrize("fault", ["size", "class"])
def test_trees_that_do_not_fit_are_refused(tmp_path, fault):
    write_tree(tmp_path / "tree", train=2, held_out=1)
    if fault == "size":
        write_tree(tmp_path / "large", train=1, held_out=1, size=40)
        os.replace(tmp_path / "large/train/cat/0000.jpg", tmp_path / "tree/train/cat/0000.jpg")
        match = "one size, but test/airplane/0000.jpg has 32 x 32 and train/cat/0000.jpg has 40 x 40 pixels"
    else:
        (tmp_path / "tree/test/bird").rename(tmp_path / "tree/test/zebra")
        match = "zebra"
    with pytest.raises(ValueError, match=match):
        files.read_tree(tmp_path / "tree")


def test_the_digits_dataset_is_complete():
    images = Digits().read()
    assert len(images["train_images"]) + len(images["test_images"]) == 1797
    assert images["train_images"].shape[1:] == (1, 8, 8)
    assert images["train_images"].max() == 255
    assert images["train_labels"].bincount().min() > 100


# Batches --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("examples", "size", "workers"), [(100, 8, 1), (100, 8, 3), (101, 25, 4), (7, 2, 3)])
def test_training_shards_are_disjoint_and_equally_large(examples, size, workers):
    epochs = []
    for epoch in range(2):
        all_batches = []
        for rank in range(workers):
            batches = Batches(examples, size, rank, workers, shuffle=True, seed=3)
            batches.sampler.set_epoch(epoch)
            assert len(list(batches)) == len(batches) == examples // (size * workers)
            assert all(len(batch) == size for batch in batches)
            all_batches += [i for batch in batches for i in batch]
        assert len(set(all_batches)) == len(all_batches) == size * workers * (examples // (size * workers))
        epochs.append(all_batches)
    assert epochs[0] != epochs[1]


@pytest.mark.parametrize(("examples", "size", "workers"), [(100, 8, 1), (101, 25, 4), (10, 500, 4), (9, 2, 4)])
def test_evaluation_sees_every_example_once_in_equally_many_batches(examples, size, workers):
    everyone = [list(Batches(examples, size, rank, workers, shuffle=False)) for rank in range(workers)]
    assert sorted(i for batches in everyone for batch in batches for i in batch) == list(range(examples))
    assert {len(batches) for batches in everyone} == {len(Batches(examples, size, 0, workers, shuffle=False))}
    assert all(0 < len(batch) <= size for batches in everyone for batch in batches)


@pytest.mark.parametrize("workers", [1, 3, 8])
@pytest.mark.parametrize("concentration", [0.01, 1.0, 1000.0])
def test_skewed_shares_are_equally_large_and_no_example_is_in_two(concentration, workers):
    labels = torch.arange(1000) % 10
    shares = skewed(labels, workers, concentration, seed=1)
    assert {len(share) for share in shares} == {1000 // workers}
    assert len(set(torch.cat(shares).tolist())) == 1000 // workers * workers
    most = np.mean([labels[share].bincount().max() / len(share) for share in shares])
    if workers == 8:  # each has 125 examples, of classes of 100
        low, high = {0.01: (0.6, 1), 1.0: (0.2, 0.5), 1000.0: (0.1, 0.2)}[concentration]
        assert low < most < high
        assert all(map(torch.equal, shares, skewed(labels.tolist(), workers, concentration, seed=1), strict=True))


def test_workers_keep_their_shares_whether_they_are_simulated_or_not():
    shares = skewed(torch.arange(103) % 4, 4, 0.5, seed=0)
    alone = [Batches(103, 6, rank, 4, True, shares=[share]) for rank, share in enumerate(shares)]
    together = Batches(103, 6, 0, 1, True, shares=shares)
    assert len(together) == 4 * len(alone[0]) == len(list(together)) == 16
    for epoch in range(2):
        together.set_epoch(epoch)
        for rank, own in enumerate(alone):
            own.set_epoch(epoch)
            for batches in (list(own), list(together)[rank::4]):
                assert [len(batch) for batch in batches] == [6] * 4
                seen = [i for batch in batches for i in batch]
                assert len(set(seen)) == 24
                assert set(seen) <= set(shares[rank].tolist())
    with pytest.raises(ValueError, match="103 examples are too few for 4 workers with batches of 26"):
        Batches(103, 26, 0, 1, True, shares=shares)


def test_the_data_module_gives_each_simulated_worker_its_classes(tmp_path):
    seen = []

    class Module(ImageClassifier):
        def training_step(self, batch, batch_idx):
            seen.append(set(batch[1].tolist()))
            return super().training_step(batch, batch_idx)

    module = Module(mlp(hidden=4), lambda own: torch.optim.SGD(own, lr=0.1), constant)
    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "limit_val_batches": 0}
    strategy = SimulatedStrategy("local_sgd", workers=4)
    trainer = L.Trainer(accelerator="cpu", strategy=strategy, max_epochs=1, default_root_dir=tmp_path, **options)
    trainer.fit(module, datamodule=Digits(batch_size=16, dirichlet=0.01))
    classes = [set.union(*seen[rank::4]) for rank in range(4)]
    assert len(seen) == 4 * (1438 // 4 // 16)
    assert min(map(len, classes)) < 6
    assert set.union(*classes) == set(range(10))


def test_the_first_batches_of_evaluation_have_all_classes():
    labels = np.repeat(np.arange(10), 100)  # as files lie
    assert np.bincount(labels[next(iter(Batches(1000, 100, 1, 2, shuffle=False)))], minlength=10).min() > 2


def test_too_few_examples_are_refused():
    with pytest.raises(ValueError, match="31 examples are too few for 4 workers with batches of 8"):
        Batches(31, 8, 0, 4, shuffle=True)
    with pytest.raises(ValueError, match="3 examples are too few"):
        Batches(3, 8, 0, 4, shuffle=False)


def test_each_image_is_cropped_at_a_place_of_its_own():
    images = torch.arange(6 * 7, dtype=torch.uint8).view(1, 1, 6, 7).repeat(200, 1, 1, 1)
    cropped = CropAndFlip(2, False, torch.Generator().manual_seed(0))(images)
    assert cropped.shape == images.shape
    padded = np.pad(images[0, 0].numpy(), 2, mode="reflect")
    windows = {padded[i : i + 6, j : j + 7].tobytes() for i in range(5) for j in range(5)}
    assert {image.numpy().tobytes() for image in cropped[:, 0].contiguous()} == windows, "all 25 windows, and no others"


def test_half_of_the_images_are_mirrored():
    images = torch.arange(12).view(1, 1, 3, 4).repeat(400, 1, 1, 1)
    out = CropAndFlip(0, True, torch.Generator().manual_seed(0))(images)
    mirrored = (out == images.flip(3)).flatten(1).all(1)
    assert ((out == images).flatten(1).all(1) ^ mirrored).all()
    assert 150 < mirrored.sum() < 250


def test_cropped_images_can_be_mirrored():
    image = torch.arange(6 * 7, dtype=torch.uint8).view(1, 1, 6, 7)
    augmented = CropAndFlip(2, True, torch.Generator().manual_seed(0))(image.repeat(600, 1, 1, 1))
    padded = np.pad(image[0, 0].numpy(), 2, mode="reflect")
    windows = [padded[i : i + 6, j : j + 7] for i in range(5) for j in range(5)]
    expected = {view.tobytes() for window in windows for view in (window, window[:, ::-1])}
    assert {each.numpy().tobytes() for each in augmented[:, 0].contiguous()} == expected, "all 50, and no others"


# Networks -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("network", "parameters"),
    [
        (CifarResNet(20), 269_722),  # He et al. say 0.27 million, and 0.85 of ResNet-56
        (CifarResNet(56), 853_018),
        (cifar_resnet18(), 11_173_962),
    ],
    ids=["ResNet-20", "ResNet-56", "ResNet-18"],
)
def test_networks_have_as_many_parameters_as_they_should(network, parameters):
    assert sum(parameter.numel() for parameter in network.parameters()) == parameters
    assert network.eval()(torch.zeros(1, 3, 32, 32)).shape == (1, 10)


def test_a_shortcut_that_changes_shape_subsamples_and_pads():
    block = CifarResNet(8)[4]  # the first of the second stage
    nn.init.zeros_(block.second_norm.weight)  # the shortcut alone
    x = torch.rand(1, 16, 8, 8)
    y = block.eval()(x)
    assert torch.equal(y[:, :16], x[:, :, ::2, ::2])
    assert not y[:, 16:].any()


def test_small_networks_are_built_and_an_invalid_depth_is_refused():
    assert small_cnn(classes=3).eval()(torch.zeros(2, 3, 32, 32)).shape == (2, 3)
    assert small_cnn(stages=4, activation="GELU", scale=0.0).eval()(torch.rand(2, 3, 32, 32)).abs().max() == 0
    assert mlp().eval()(torch.zeros(2, 1, 8, 8)).shape == (2, 10)
    with pytest.raises(ValueError, match="6n \\+ 2"):
        CifarResNet(21)


# The module -----------------------------------------------------------------------------------------------------------


class Answers(nn.Module):
    """Classifies right what is brighter than grey; has a parameter that changes nothing."""

    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(()))

    def forward(self, images):
        bright = images.mean((1, 2, 3)) > 0
        return self.scale * torch.stack([~bright, bright], 1).float()


@pytest.mark.parametrize("average_views", [False, True])
def test_accuracy_is_exact_over_uneven_batches_and_in_percent(tmp_path, average_views):
    data = Digits(test_batch_size=50)  # 359 images
    data.read = lambda: {
        "train_images": torch.zeros(16, 1, 8, 8, dtype=torch.uint8),
        "train_labels": torch.zeros(16, dtype=torch.long),
        "test_images": torch.where(torch.arange(7).view(7, 1, 1, 1) < 3, 255, 0).to(torch.uint8).expand(7, 1, 8, 8),
        "test_labels": torch.tensor([1, 1, 0, 0, 0, 0, 1]),
    }
    data.test_batch_size = 3  # batches of 3, 2 and 2
    sgd = lambda groups: torch.optim.SGD(groups, lr=0.0)  # noqa: E731
    module = ImageClassifier(Answers(), sgd, constant, average_views=average_views)
    trainer = L.Trainer(
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        default_root_dir=tmp_path,
    )
    assert trainer.test(module, data, verbose=False)[0]["test/accuracy"] == pytest.approx(100 * 5 / 7, abs=1e-4)


def test_views_are_mirrored_and_moved_by_a_pixel():
    image = torch.arange(25.0).view(1, 1, 5, 5)
    up_left, same, down_right, *mirrored = views(image)
    assert torch.equal(same, image)
    assert torch.equal(up_left[..., 1:, 1:], image[..., :-1, :-1])
    assert torch.equal(down_right[..., :-1, :-1], image[..., 1:, 1:])
    assert [view[0, 0, 0, 0] for view in mirrored] == [view[0, 0, 0, -1] for view in (up_left, same, down_right)]


def test_norms_and_biases_can_be_left_undecayed():
    network = nn.Sequential(nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2))
    module = ImageClassifier(network, lambda groups: torch.optim.SGD(groups, lr=0.1, weight_decay=0.5), constant)
    assert len(torch.optim.SGD(module._groups(), lr=0.1).param_groups) == 1
    module.decay_norms = False
    decays = {
        parameter: group["weight_decay"]
        for group in module.make_optimizer(module._groups()).param_groups
        for parameter in group["params"]
    }
    assert {name: decays[parameter] for name, parameter in network.named_parameters()} == {
        "0.weight": 0.5,
        "0.bias": 0.0,
        "1.weight": 0.0,
        "1.bias": 0.0,
    }


def test_a_captured_step_needs_a_gpu_and_no_other_capture(tmp_path):
    with pytest.raises(ValueError, match=r"'reduce-overhead' captures graphs by itself.*compile='default'"):
        ImageClassifier(mlp(), torch.optim.SGD, constant, compile="reduce-overhead", capture=True)
    module = ImageClassifier(mlp(), lambda own: torch.optim.SGD(own, lr=0.1), constant, capture=True)
    fitting = L.Trainer(accelerator="cpu", max_steps=1, logger=False, default_root_dir=tmp_path)
    with pytest.raises(ValueError, match="capture=True needs a GPU, and the batch is on cpu"):
        fitting.fit(module, datamodule=Digits())
    ddp = L.Trainer(accelerator="cpu", strategy="ddp", devices=1, max_steps=1, logger=False, default_root_dir=tmp_path)
    with pytest.raises(ValueError, match=r"bypasses DDP's hooks. Use strategy=allreduce"):
        ddp.fit(module, datamodule=Digits())


@pytest.mark.slow
def test_a_compiled_objective_trains_as_an_eager_one(tmp_path):
    fitted = []
    for mode in (None, "default"):
        torch.manual_seed(0)
        module = ImageClassifier(mlp(hidden=8), lambda own: torch.optim.SGD(own, lr=0.1), constant, compile=mode)
        options = {"logger": False, "enable_checkpointing": False, "default_root_dir": tmp_path}
        L.Trainer(accelerator="cpu", max_steps=3, limit_val_batches=0, **options).fit(module, datamodule=Digits())
        fitted.append(module)
    for one, other in zip(fitted[0].parameters(), fitted[1].parameters(), strict=True):
        torch.testing.assert_close(one, other)


def write_images(root, names):
    """An image for each name, each with another shade."""
    for shade, name in enumerate(names):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (8, 8), (shade, shade, shade)).save(root / name)


@pytest.mark.parametrize("top", ["", "test/", "train/mine/"])
@pytest.mark.parametrize("inside", ["", "images/"])
@pytest.mark.parametrize("packed", [False, True])
def test_classes_may_have_the_names_of_splits(top, inside, packed, tmp_path):
    labels = ["bus", "test", "train"]
    write_images(
        tmp_path / "data", [f"{top}{s}/{c}/{inside}{i}.png" for s in ("train", "val") for c in labels for i in "ab"]
    )
    if packed:
        write_tar(tmp_path / "data", tmp_path / "data.tar.gz")
    images = files.read_tree(tmp_path / ("data.tar.gz" if packed else "data"))
    assert images["train_labels"].tolist() == images["test_labels"].tolist() == [0, 0, 1, 1, 2, 2]
    assert images["train_images"][:, 0, 0, 0].tolist() == [0, 1, 2, 3, 4, 5]
    if not packed:
        found = ImageNet(str(tmp_path / "data")).found()
        assert [label for _, label in found["train"]] == [label for _, label in found["val"]] == [0, 0, 1, 1, 2, 2]


def test_photographs_that_are_held_out_are_not_trained_on(tmp_path):
    write_tree(tmp_path, train=5, held_out=1, size=8, split="val")
    paths = {}
    for held_out in (0, 0.25):
        data = ImageNet(str(tmp_path), batch_size=1, num_workers=0, held_out=held_out)
        data.trainer = L.Trainer(accelerator="cpu", logger=False, enable_checkpointing=False)
        loaders = {"train": data.train_dataloader(), "val": data.val_dataloader(), "test": data.test_dataloader()}
        paths[held_out] = {split: {path for path, _ in loader.dataset.rows} for split, loader in loaders.items()}
    every, held = paths.values()
    assert every["val"] == every["test"] == held["test"]
    assert len(held["val"]) == 5
    assert held["val"] | held["train"] == every["train"]
    assert not held["val"] & held["train"]


@pytest.mark.filterwarnings("ignore:.*test/ has none of the training classes")
def test_the_reader_of_small_images_says_how_to_sort_tiny_imagenet(tmp_path):
    write_images(tmp_path, ["train/n01/images/n01_0.png", "val/images/val_0.png", "test/images/test_0.png"])
    (tmp_path / "val/val_annotations.txt").write_text("val_0.png\tn01\t0\t0\t7\t7\n")
    with pytest.raises(ValueError, match="as in Tiny-ImageNet") as error:
        files.read_tree(tmp_path)
    sort = str(error.value).split("`")[1]
    subprocess.run(["bash", "-ec", sort], cwd=tmp_path / "val", check=True)
    assert ImageNet(str(tmp_path)).found()["val"] == [(str(tmp_path / "val/n01/val_0.png"), 0)]


def test_an_image_with_damaged_exif_data_is_read(tmp_path):
    Image.new("RGB", (5, 3)).save(tmp_path / "a.jpg", dpi=(96, 96), exif=b"Exif\0\0not a TIFF header")
    with pytest.raises(SyntaxError):
        Image.open(tmp_path / "a.jpg").getexif()
    assert decoded("a.jpg", str(tmp_path / "a.jpg")).size == (5, 3)


def test_listing_images_takes_fewer_function_calls_than_image_folder(tmp_path):
    for folder in ("train/a", "train/b", "val/a"):
        (tmp_path / folder).mkdir(parents=True)
        for number in range(300):
            (tmp_path / folder / f"{number}.JPEG").touch()
    data = ImageNet(str(tmp_path))
    with cProfile.Profile() as ours:
        found = data.found()
    with cProfile.Profile() as theirs:
        expected = {split: torchvision.datasets.ImageFolder(tmp_path / split).samples for split in ("train", "val")}
    assert found == expected
    assert pstats.Stats(ours).total_calls < pstats.Stats(theirs).total_calls


@pytest.mark.parametrize(("precision", "dtype"), [("64-true", torch.float64), ("bf16-true", torch.bfloat16)])
def test_images_in_memory_are_normalized_into_the_trainers_precision(precision, dtype):
    model = ImageClassifier(mlp(), lambda parameters: torch.optim.SGD(parameters, lr=0.1), constant)
    seen = set()
    model.network.register_forward_pre_hook(lambda _, inputs: seen.add(inputs[0].dtype))
    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    L.Trainer(accelerator="cpu", precision=precision, max_steps=2, **options).fit(model, Digits())
    assert seen == {dtype}
