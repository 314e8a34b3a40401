"""The ImageNet recipe: the layouts of its downloads, its crops, its schedule and its first weights."""

import subprocess
import tarfile
from pathlib import Path

import numpy as np
import pytest
import torch
from hydra.utils import instantiate
from PIL import Image
from scipy.io import savemat
from torchvision import models
from torchvision.transforms import v2

from recipes.images import ImageNet
from recipes.images.networks import imagenet_resnet50
from tests.recipes.small_runs import configuration

CLASSES = ("n01440764", "n01443537", "n01484850")
LABELS = {f"ILSVRC2012_val_{number:08d}": label for number, label in enumerate([2, 0, 1, 2], 1)}


def write(root, *names):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (8, 8)).save(root / name, "JPEG")


def write_flat(root, inside=""):
    """Write class folders for training, and flat folders for validation and test."""
    write(root, *(f"train/{name}/{inside}{name}_1.JPEG" for name in CLASSES))
    write(root, *(f"val/{inside}{name}.JPEG" for name in LABELS), f"test/{inside}test_1.JPEG")


def lines(form):
    return "".join(form.format(image=image, index=index, name=CLASSES[index]) + "\n" for image, index in LABELS.items())


def assert_read(root):
    found = ImageNet(str(root)).found()
    assert list(found) == ["train", "val"]
    assert [label for _, label in found["train"]] == [0, 1, 2]
    assert {Path(path).stem: label for path, label in found["val"]} == LABELS
    assert all(Path(path).is_file() for rows in found.values() for path, _ in rows)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("root", ["..", "", "ILSVRC", "ILSVRC/Data/CLS-LOC"])
def test_kaggles_download_is_read_from_any_of_its_levels(root, tmp_path):
    top = tmp_path / "download"
    write_flat(top / "ILSVRC/Data/CLS-LOC")
    if root != "..":  # from further above, these are skipped with a warning
        write(top / "ILSVRC", f"Annotations/CLS-LOC/train/{CLASSES[0]}/1.xml", "ImageSets/CLS-LOC/val.txt")
    (top / "LOC_val_solution.csv").write_text(
        "ImageId,PredictionString\n" + lines("{image},{name} 1 1 7 7 {name} 2 2 6 6")
    )
    assert_read(top / root)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("root", ["", "tiny-imagenet-200"])
def test_tiny_imagenet_is_read_without_a_warning(root, tmp_path):
    top = tmp_path / "tiny-imagenet-200"
    write_flat(top, "images/")
    write(top, *(f"train/{name}/{name}_boxes.txt" for name in CLASSES))
    (top / "val/val_annotations.txt").write_text(lines("{image}.JPEG\t{name}\t0\t0\t7\t7"))
    assert_read(tmp_path / root)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("link", ["ILSVRC", "ILSVRC/Data", "ILSVRC/Data/CLS-LOC"])
def test_kaggles_list_is_found_when_the_images_are_behind_a_link(link, tmp_path):
    top = tmp_path / "download"
    write_flat(top / "ILSVRC/Data/CLS-LOC")
    (top / link).symlink_to((top / link).rename(tmp_path / "on another disk"))
    (top / "LOC_val_solution.csv").write_text(lines("{image},{name} 1 1 7 7"))
    for root in ("", "ILSVRC", "ILSVRC/Data/CLS-LOC"):
        assert_read(top / root)


@pytest.mark.filterwarnings("error")
def test_kaggles_list_is_found_from_a_link_to_its_splits(tmp_path):
    write_flat(tmp_path / "download/ILSVRC/Data/CLS-LOC")
    (tmp_path / "download/LOC_val_solution.csv").write_text(lines("{image},{name} 1 1 7 7"))
    (tmp_path / "imagenet").symlink_to(tmp_path / "download/ILSVRC/Data/CLS-LOC")
    assert_read(tmp_path / "imagenet")


@pytest.mark.parametrize(
    ("name", "form"),
    [
        ("imagenet_2012_validation_synset_labels.txt", "{name}"),
        ("val/val_map.txt", "{image}.JPEG {index}"),
        ("val.txt", "val/{image}.JPEG {name}\r"),
    ],
)
def test_a_flat_validation_folder_is_labelled_by_its_list(name, form, tmp_path):
    write_flat(tmp_path)
    (tmp_path / name).write_text(lines(form))
    (tmp_path / "val/train_map.txt").write_text("".join(f"{each}/1.JPEG {i}\n" for i, each in enumerate(CLASSES)))
    assert_read(tmp_path)
    (tmp_path / f"val/{CLASSES[2]}").mkdir()  # as after an interrupted sorting
    (tmp_path / "val/ILSVRC2012_val_00000001.JPEG").rename(tmp_path / f"val/{CLASSES[2]}/ILSVRC2012_val_00000001.JPEG")
    assert_read(tmp_path)


def test_the_devkits_ids_are_not_taken_for_the_order_of_the_folders(tmp_path):
    write_flat(tmp_path)
    data, ids = tmp_path / "ILSVRC2012_devkit_t12/data", (3, 1, 2)
    data.mkdir(parents=True)
    (data / "ILSVRC2012_validation_ground_truth.txt").write_text("".join(f"{ids[i]}\n" for i in LABELS.values()))
    with pytest.raises(ValueError, match=r"Copy that file to .*meta\.mat"):
        ImageNet(str(tmp_path)).found()
    synsets = np.array(sorted(zip(ids, CLASSES, strict=True)), [("ILSVRC2012_ID", "O"), ("WNID", "O")])
    savemat(data / "meta.mat", {"synsets": synsets})
    assert_read(tmp_path)
    numbered = "".join(f"{row},{ids[i]}\n" for row, i in enumerate(LABELS.values()))
    for header in (",0", ",1", "row,id"):  # as pandas saves it
        (data / "ILSVRC2012_validation_ground_truth.txt").write_text(f"{header}\n{numbered}")
        assert_read(tmp_path)


@pytest.mark.filterwarnings("ignore:Skipping")
@pytest.mark.parametrize(
    ("text", "message"),
    [
        (None, "all in one folder, so put the list .* LOC_val_solution.csv"),
        (f"ILSVRC2012_val_00000001.JPEG {CLASSES[2]}\n", "val.txt has no label for val/ILSVRC2012_val_00000002.JPEG"),
        (lines("{image}.JPEG 3"), "has the label 3, but the 3 training classes have the indices 0 to 2"),
    ],
)
def test_a_missing_or_wrong_list_of_labels_is_refused(text, message, tmp_path):
    write_flat(tmp_path)
    if text:
        (tmp_path / "val.txt").write_text(text)
    with pytest.raises((FileNotFoundError, ValueError), match=message):
        ImageNet(str(tmp_path)).found()


def test_the_command_in_the_error_completes_an_interrupted_extraction(tmp_path):
    write_flat(tmp_path)
    (tmp_path / "synset_labels.txt").write_text(lines("{name}"))
    for name in CLASSES[1:]:
        image = tmp_path / f"train/{name}/{name}_1.JPEG"
        with tarfile.open(tmp_path / f"train/{name}.tar", "w") as archive:
            archive.add(image, image.name)
        image.unlink()
    with pytest.raises(ValueError, match=r"not been extracted: n01443537\.tar, n01484850\.tar") as error:
        ImageNet(str(tmp_path)).found()
    subprocess.run(["sh", "-ec", str(error.value).split("`")[1]], cwd=tmp_path / "train", check=True, timeout=60)
    assert_read(tmp_path)


@pytest.mark.filterwarnings("ignore:Skipping")
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("ILSVRC2012_img_train.tar", "original archives .* Extract ILSVRC2012_img_train.tar into train/"),
        ("train/imagenet1k-train-0001.tar", r"WebDataset shards .* \.cls file"),
        ("data/train-00000-of-00294.parquet", "Parquet .* save each row's image"),
        ("train/train-00000-of-01024", "TFRecord files .* write each record's"),
        ("train.lmdb/data.mdb", "a database .* save each image"),
        ("imagenet-object-localization-challenge.zip", "an archive .* Extract it"),
        ("train/n01440764_1.JPEG", "all in one folder: move each"),
    ],
)
def test_another_form_is_named_with_the_way_to_convert_it(name, message, tmp_path):
    write(tmp_path, name)
    with pytest.raises(FileNotFoundError, match=message):
        ImageNet(str(tmp_path)).found()


@pytest.mark.parametrize(("table", "epochs"), [("imagenet", [30, 60, 80]), ("cifar10", [100, 150, 175])])
@pytest.mark.parametrize("steps", [12, 156, 5004])
def test_the_rate_drops_at_the_first_step_of_the_papers_epochs(table, epochs, steps, tmp_path):
    config = configuration(tmp_path, [f"experiment={table}/sgp"])
    optimizer, total = torch.optim.SGD([torch.zeros(1)]), config.trainer.max_epochs * steps
    (scale,) = instantiate(config.schedule, _convert_="all")(
        optimizer, total_steps=total, steps_per_epoch=steps
    ).lr_lambdas
    assert [scale(epoch * steps) / scale(epoch * steps - 1) for epoch in epochs] == pytest.approx([0.1] * 3)


def test_the_last_layer_starts_as_in_the_authors_code_unless_it_is_pretrained(tmp_path, monkeypatch):
    network = instantiate(configuration(tmp_path, ["experiment=imagenet/sgp"]).model.network)
    assert network.fc.weight.std().item() == pytest.approx(0.01, rel=0.01)
    assert not network.layer1[0].bn3.weight.any()
    monkeypatch.setattr(models.ResNet50_Weights, "get_state_dict", lambda *_, **__: network.state_dict())
    assert torch.equal(imagenet_resnet50(weights="IMAGENET1K_V1").fc.weight, network.fc.weight)


@pytest.mark.parametrize(("shape", "size", "resize"), [((64, 64), 32, 36), ((375, 500), 224, 256), ((90, 5), 8, 8)])
def test_crops_equal_those_of_torchvisions_transforms_with_the_same_seed(shape, size, resize):
    image = Image.fromarray(np.random.default_rng(0).integers(256, size=(*shape, 3), dtype=np.uint8))
    data = ImageNet("unread", size=size, resize=resize)
    last = [v2.ToDtype(torch.float32, scale=True), v2.Normalize(data.MEAN, data.STD)]
    for ours, crop in (
        (data.train_transform, [v2.RandomResizedCrop(size, antialias=True), v2.RandomHorizontalFlip()]),
        (data.test_transform, [v2.Resize(resize, antialias=True), v2.CenterCrop(size)]),
    ):
        crops = []
        for transform in (ours, v2.Compose([v2.ToImage(), *crop, *last])):
            torch.manual_seed(0)
            crops.append(torch.stack([transform(image) for _ in range(10)]))
        assert torch.equal(*crops)
