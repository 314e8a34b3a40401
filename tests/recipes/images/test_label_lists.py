"""Lists of validation labels are read right or refused: as spreadsheets save them, and in any order of the classes."""

import tempfile
from pathlib import Path

import pytest

from recipes.images import class_order
from recipes.images.layouts import find_images

pytestmark = pytest.mark.filterwarnings("error")

CLASSES = ["n01751748", "n02105855", "n03125729", "n04263257", "n09193705"]
TRUTH = [0, 4, 1, 3, 2]
"""The classes of ImageNet's first five validation images."""

IMAGES = [f"ILSVRC2012_val_{number:08d}" for number in range(1, 6)]
KAGGLE, SYNSETS = "LOC_val_solution.csv", "synset_labels.txt"


def listed(form, classes=CLASSES, index=int, images=IMAGES):
    lines = []
    for row, (image, label) in enumerate(zip(images, TRUTH, strict=True)):
        right, wrong = {"name": classes[label], "index": index(label)}, {"other": classes[label - 1], "guess": row}
        lines.append(form.format(row=row, image=image, **right, **wrong) + "\n")
    return "".join(lines)


def read(root, lists, classes=CLASSES, encoding="utf-8", images=IMAGES):
    """Write a data set with these lists, and return the class folder of each validation image."""
    for name in (*(f"train/{name}/1.JPEG" for name in classes), *(f"val/{image}.JPEG" for image in images)):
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
        ("val.txt", "Class labels,,\n", "{guess},{image}.JPEG,{index}"),
        (SYNSETS, "prediction,label\n", "{other},{name}"),
        ("val.txt", "image,prediction,label\n", "{image}.JPEG,{other},{name}"),
        ("val.txt", "image,prediction,label\nremoved,0,1\n", "{image},{guess},{index}"),
        ("val.txt", "file;y_pred;y_true\n", "{image}.JPEG;{guess};{index},0"),
        ("val.txt", "image PredictedClass class\n", "{image}.JPEG {guess} {index}"),
        ("val.txt", "label\timage\twidth\n", "{index}\t{image}.JPEG\t{guess}"),
        ("val.txt", '"image" "width" "label"\n', '"{row}" "{image}.JPEG" {guess} {index}'),
        ("val.txt", "image,class_id,class_name\n", "{image}.JPEG,{guess},{name}"),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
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
        ("val.txt", listed("{image}.JPEG,{other},{name}"), "line 1 .* has the labels n09193705 and n01751748"),
        ("val.txt", "image,prediction\n" + listed("{image}.JPEG,{name}"), "line 1 .* predictions, but none of labels"),
        ("val.txt", "image,label,guess\n" + listed("{image}.JPEG,,{name}"), "line 2 .* no label"),
        (SYNSETS, listed("{name} {name}"), "line 1 .* should have one class"),
    ],
)
def test_a_list_that_cannot_be_read_is_refused_with_its_line(name, text, message, tmp_path):
    with pytest.raises(ValueError, match=f"{name}.* {message}"):
        read(tmp_path, {name: text})


FRUITS = ["Lemon", "Lemon Meyer", "Pear", "Pear Red", "Plum, dried"]
PHOTOS = ["IMG (1)", "IMG (2)", "IMG (2) copy", "Pear 1", "Pear Red 1"]


@pytest.mark.parametrize(
    ("header", "form"),
    [
        ("", "{image}.JPEG {name}"),
        ("", "{name} val/{image}.JPEG"),
        ("", "{image}\t{name}"),
        ("", '"{image}.JPEG" "{name}"'),
        ("file name,prediction,true label\n", '{image}.JPEG,"{other}","{name}"'),
        ("image prediction label\n", "{image}.JPEG {other} {name}"),
    ],
)
def test_names_may_have_spaces(header, form, tmp_path):
    text = header + listed(form, FRUITS, images=PHOTOS)
    found = read(tmp_path, {"val.txt": text}, FRUITS, images=PHOTOS)
    truth = sorted(zip((f"{name}.JPEG" for name in PHOTOS), right(FRUITS), strict=True))
    assert found == [label for _, label in truth]


def test_a_name_is_not_taken_for_the_class_that_it_starts_with(tmp_path):
    with pytest.raises(ValueError, match="has Pear Green where the name of a folder"):
        read(tmp_path, {"val.txt": listed("{image}.JPEG;{name}", FRUITS).replace("Red", "Green")}, FRUITS)


@pytest.mark.parametrize("form", ["{name}/a b.JPEG {index}", '{row},"train/{name}/1.JPEG",{index}'])
def test_a_training_list_may_have_spaces_too(form, tmp_path):
    lists = {"val.txt": listed("{image}.JPEG {index}", index=backwards), "train.txt": listed(form, FRUITS, backwards)}
    assert read(tmp_path, lists, FRUITS) == right(FRUITS)


def test_a_long_training_list_is_parsed_once_until_it_changes(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    calls, parse = [], class_order._read_order
    monkeypatch.setattr(class_order, "_read_order", lambda *arguments: calls.append(1) or parse(*arguments))
    lines = [f"{name}/{name}_{n}.JPEG {index}\n" for index, name in enumerate(CLASSES) for n in range(8000)]
    lists = {"val.txt": listed("{image}.JPEG {index}"), "train.txt": "".join(lines)}
    assert read(tmp_path / "data", lists) == read(tmp_path / "data", {}) == right()
    assert len(calls) == 1
    with pytest.raises(ValueError, match=r"line 40001 .* earlier lines give to n01751748"):
        read(tmp_path / "data", {"train.txt": "".join([*lines, lines[-1].replace(" 4", " 0")])})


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
    "classes", [["ant", "bee", "cat", "dog", "eel"], ["1", "2", "3", "4", "5"], ["c_1", "c_2", "c_3", "c_10", "c_11"]]
)
def test_an_order_that_nothing_confirms_is_refused(classes, tmp_path):
    with pytest.raises(ValueError, match=r"Nothing confirms .*val\.txt are indices from 0.* matching train\.txt"):
        read(tmp_path, {"val.txt": listed("{image}.JPEG {index}")}, classes)


def test_numbers_that_could_name_the_folders_or_count_them_are_refused(tmp_path):
    with pytest.raises(ValueError, match=r"Nothing confirms .* the numbers that name the folders"):
        read(tmp_path, {"val.txt": listed("{image}.JPEG {index}", index=lambda i: i + 1)}, list("123456"))


def test_numbers_name_folders_that_have_leading_zeros(tmp_path):
    classes = ["01", "02", "03", "04", "05"]
    assert read(tmp_path, {"val.txt": listed("{image}.JPEG {index}", index=lambda i: i + 1)}, classes) == right(classes)


@pytest.mark.parametrize("classes", [["0", "1", "2", "3", "10"], ["1", "2", "3", "4", "5"]])
def test_numbers_that_can_only_be_the_folders_names_need_no_confirmation(classes, tmp_path):
    assert read(tmp_path, {"val.txt": listed("{image}.JPEG {name}", classes)}, classes) == right(classes)
