"""Lists of validation labels are read right or refused: as spreadsheets save them, and in any order of the classes."""

from pathlib import Path

import pytest

from recipes.images.layouts import find_images

pytestmark = pytest.mark.filterwarnings("error")

CLASSES = ["n01751748", "n02105855", "n03125729", "n04263257", "n09193705"]
TRUTH = [0, 4, 1, 3, 2]
"""The classes of ImageNet's first five validation images."""

IMAGES = [f"ILSVRC2012_val_{number:08d}" for number in range(1, 6)]
KAGGLE, SYNSETS = "LOC_val_solution.csv", "synset_labels.txt"


def listed(form, classes=CLASSES, index=int):
    rows = enumerate(zip(IMAGES, TRUTH, strict=True))
    return "".join(form.format(row=row, image=i, name=classes[c], index=index(c)) + "\n" for row, (i, c) in rows)


def read(root, lists, classes=CLASSES, encoding="utf-8"):
    """Write a data set with these lists, and return the class folder of each validation image."""
    for name in (*(f"train/{name}/1.JPEG" for name in classes), *(f"val/{image}.JPEG" for image in IMAGES)):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()
    for name, text in lists.items():
        (root / name).write_bytes(text.encode(encoding))
    found = find_images(root)
    folders = {label: Path(path).parent.name for path, label in found["train"]}
    return [folders[label] for _, label in sorted(found["val"])]


def right(classes=CLASSES):
    return [classes[index] for index in TRUTH]


@pytest.mark.parametrize(
    ("name", "header", "form"),
    [
        (KAGGLE, "sep=;\nImageId;PredictionString\n", "{image};{name} 1 1 7 7;;"),
        (KAGGLE, '"ImageId","PredictionString"\n', '"{image}","{name} 1 1 7 7"'),
        (KAGGLE, ",ImageId,PredictionString\n", "{row},{image},{name} 1 1 7 7"),
        (KAGGLE, "PredictionString\tImageId\n", "{name} 1 1 7 7\t{image}"),
        ("val_annotations.txt", "", "{image}.jpeg\t{name}\t0\t0\t7\t7\r"),
        ("val.txt", "ImageNet 2012\n\nimage label\n", "{image}.JPEG {index}\n"),
        ("val.txt", "", "C:\\My Data\\val\\{image}.JPEG {index}\r"),
        ("val.txt", "", '"{image}.JPEG {index}"'),
        ("val.txt", ",0,1\n", "{row},{image}.JPEG,{index}.0"),
        (SYNSETS, "label\n", '"{name}";'),
        ("val.txt", "", "{image}.JPEG {index:.18e}"),
        (SYNSETS, "label,remarks\n", "{name},checked twice"),
        (SYNSETS, ",0\n", "{row},{name}"),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_list_that_a_spreadsheet_or_windows_has_saved_is_read_like_a_clean_one(
    name, header, form, encoding, tmp_path
):
    assert read(tmp_path, {name: header + listed(form)}, encoding=encoding) == right()


def test_labels_may_share_one_line(tmp_path):
    assert read(tmp_path, {SYNSETS: " ".join(right())}) == right()


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        (KAGGLE, "\n", "is empty"),
        (KAGGLE, "ImageId,Label\n" + listed("image{row},{name}"), r"line 2 \(image0 n01751748\) .* no line names any"),
        (KAGGLE, listed("{image},snake"), "line 1 .* has snake where the name of a folder"),
        ("val.txt", listed("{index} {image}.JPEG"), "line 1 .* no label after its image"),
        ("val.txt", listed("{image}.JPEG {index}") + f"{IMAGES[1]}.JPEG 3", "line 6 .* contradicts line 2"),
        ("val.txt", listed("{image}.JPEG {index}").replace(" 4", " #N/A"), "line 2 .* has #N/A where"),
        (SYNSETS, listed("{name}").replace(CLASSES[1], "#N/A"), "line 3 .* should have one class"),
        (SYNSETS, listed("{name}").replace(CLASSES[0], "#N/A"), "line 1 .* a header or a damaged label"),
        (SYNSETS, listed("{name} {name}"), "line 1 .* should have one class"),
    ],
)
def test_a_list_that_cannot_be_read_is_refused_with_its_line(name, text, message, tmp_path):
    with pytest.raises(ValueError, match=f"{name}.* {message}"):
        read(tmp_path, {name: text})


def backwards(index):
    return 4 - index


def test_indices_in_another_order_than_imagenets_folders_are_refused(tmp_path):
    with pytest.raises(ValueError, match=r"val\.txt, line 1 .* an image of n01751748 the class n09193705"):
        read(tmp_path, {"val.txt": listed("{image}.JPEG {index}", index=backwards)})


@pytest.mark.parametrize("classes", [CLASSES, ["c_1", "c_2", "c_3", "c_10", "c_11"], ["1", "2", "3", "4", "5"]])
@pytest.mark.parametrize("suffix", [".txt", "_map.txt"])
def test_a_training_list_states_the_order(classes, suffix, tmp_path):
    forms = {"val": "{image}.JPEG {index}", "train": "{name}/1.JPEG {index}"}
    lists = {split + suffix: listed(form, classes, backwards) for split, form in forms.items()}
    assert read(tmp_path, lists, classes) == right(classes)


def test_a_training_list_that_gives_two_classes_one_index_is_refused(tmp_path):
    with pytest.raises(ValueError, match=r"train\.txt, line 2 .* earlier lines give to n01751748"):
        read(tmp_path, {"val.txt": listed("{image}.JPEG {index}"), "train.txt": listed("{name}/1.JPEG 0")})


@pytest.mark.parametrize(
    ("classes", "first", "reading"),
    [
        (["ant", "bee", "cat", "dog", "eel"], 0, "indices from 0"),
        (["1", "2", "3", "4", "5"], 0, "indices from 0"),
        (["01", "02", "03", "04", "05"], 1, "the numbers that name the folders"),
    ],
)
def test_an_order_that_nothing_confirms_gets_a_warning(classes, first, reading, tmp_path):
    with pytest.warns(UserWarning, match=rf"Nothing confirms .*val\.txt\. Its labels are read as {reading}"):
        found = read(tmp_path, {"val.txt": listed("{image}.JPEG {index}", index=lambda i: i + first)}, classes)
    assert found == right(classes)


@pytest.mark.parametrize("classes", [["0", "1", "2", "3", "10"], ["1", "2", "3", "4", "5"]])
def test_numbers_that_can_only_be_the_folders_names_need_no_confirmation(classes, tmp_path):
    assert read(tmp_path, {"val.txt": listed("{image}.JPEG {name}", classes)}, classes) == right(classes)


def test_indices_of_folders_that_sort_in_two_ways_are_refused(tmp_path):
    with pytest.raises(ValueError, match=r"val\.txt are ambiguous: c_10 comes before c_2"):
        read(tmp_path, {"val.txt": listed("{image}.JPEG {index}")}, ["c_1", "c_2", "c_3", "c_10", "c_11"])
