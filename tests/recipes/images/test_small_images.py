"""ImageNet's decoded cache for small images: the samples and transforms of the files, in whole batches."""

import lightning as L
import numpy as np
import pytest
import torch
from PIL import Image
from scipy.stats import ks_2samp
from torchvision.transforms import RandomResizedCrop
from torchvision.transforms.v2 import functional as F

from recipes.images import ImageNet, data
from recipes.images.small_images import ATTEMPTS, RandomCrops, random_boxes, resized_crops
from tests.recipes.data import write_tree

SHAPES = [(64, 64), (20, 33), (90, 5)]


def boxes_for(count, height, width):
    return random_boxes(np.random.default_rng(0).random((count, 2 * ATTEMPTS + 2)), height, width)


def random_images(count, height, width):
    return torch.randint(256, (count, 3, height, width), generator=torch.Generator().manual_seed(0)).byte()


@pytest.mark.parametrize(("height", "width"), SHAPES)
def test_boxes_are_distributed_as_torchvisions(height, width):
    torch.manual_seed(0)
    image = torch.empty(3, height, width)
    theirs = np.array([RandomResizedCrop.get_params(image, [0.08, 1.0], [3 / 4, 4 / 3]) for _ in range(2000)]).T
    ours = boxes_for(20_000, height, width)
    assert (ours[:2] >= 0).all()
    assert (ours[:2] + ours[2:]).max(1).tolist() == [height, width]
    for own, other in zip([*ours, ours[2] / ours[3]], [*theirs, theirs[2] / theirs[3]], strict=True):
        assert ks_2samp(own, other).pvalue > 0.001


@pytest.mark.parametrize(("height", "width"), SHAPES)
def test_a_batch_is_cropped_as_torchvision_crops_each_image(height, width):
    images, boxes, flips = random_images(50, height, width), boxes_for(50, height, width), np.arange(50) % 2 == 1
    for image, box, flip, crop in zip(images, boxes.T, flips, resized_crops(images, boxes, flips, 16), strict=True):
        expected = F.resized_crop(image.float(), *box.tolist(), [16, 16], antialias=True)
        torch.testing.assert_close(crop, expected.flip(-1) if flip else expected)


def test_the_crops_depend_on_the_seed_and_not_on_the_batch_size():
    images, in_parts = random_images(24, 16, 16), RandomCrops(8, seed=1)
    whole = RandomCrops(8, seed=1)(images)
    torch.testing.assert_close(torch.cat([in_parts(part) for part in images.split(5)]), whole)
    assert not torch.allclose(RandomCrops(8, seed=2)(images), whole)


def test_half_of_the_crops_are_mirrored():
    crops = RandomCrops(8, seed=0)(torch.arange(16, dtype=torch.uint8).expand(1000, 3, 16, 16))
    assert (crops[:, 0, 0, 0] > crops[:, 0, 0, -1]).float().mean() == pytest.approx(0.5, abs=0.05)


def module_of(root, **options):
    module = ImageNet(str(root), batch_size=3, test_batch_size=4, size=8, resize=9, num_workers=0, **options)
    module.trainer = L.Trainer(accelerator="cpu", logger=False, enable_checkpointing=False)
    module.prepare_data()
    return module


@pytest.mark.parametrize("options", [{}, {"held_out": 5}, {"dirichlet": 0.1}])
def test_the_cache_gives_the_batches_of_the_files(options, tmp_path):
    write_tree(tmp_path / "data", train=5, held_out=2, size=16, split="val")
    modules = [module_of(tmp_path / "data", cache=cache, **options) for cache in (None, str(tmp_path / "cache"))]
    for name in ("val_dataloader", "test_dataloader"):
        torch.testing.assert_close(*([*getattr(module, name)()] for module in modules))
    for files, decoded in zip(*(module.train_dataloader() for module in modules), strict=True):
        assert torch.equal(decoded[1], files[1])
        shades = [images.mean((1, 2, 3)) for images, _ in (files, decoded)]  # those of two classes differ by 1
        torch.testing.assert_close(*shades, atol=0.3, rtol=0)


def test_images_are_decoded_again_only_after_a_file_has_changed(tmp_path, monkeypatch):
    root, cache, calls, decode_all = tmp_path / "data", str(tmp_path / "cache"), [], data.decode_all
    monkeypatch.setattr(data, "decode_all", lambda *arguments: calls.append(1) or decode_all(*arguments))
    write_tree(root, train=2, held_out=1, size=16, split="val")
    for _ in range(2):
        module_of(root, cache=cache)
    assert len(calls) == 1
    Image.new("RGB", (16, 16)).save(root / "train/cat/0000.jpg")
    module_of(root, cache=cache)
    assert len(calls) == 2


@pytest.mark.parametrize(
    ("name", "side", "cause"),
    [
        ("val/cat/0000.jpg", 17, r"of one size, but .* has 16 x 16 pixels and .*val/cat/0000\.jpg has 17 x 17"),
        ("train/airplane/0000.jpg", 500, r"of up to 128 pixels a side, but .*airplane/0000\.jpg has 500 x 500"),
    ],
)
def test_images_that_do_not_suit_the_cache_are_refused(name, side, cause, tmp_path):
    write_tree(tmp_path / "data", train=2, held_out=1, size=16, split="val")
    Image.new("RGB", (side, side)).save(tmp_path / "data" / name)
    with pytest.raises(ValueError, match=rf"{cause}\. Set data\.cache=null"):
        module_of(tmp_path / "data", cache=str(tmp_path / "cache"))
