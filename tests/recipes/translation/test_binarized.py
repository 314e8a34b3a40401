"""Each form of fairseq's folders is read as fairseq reads it and scores a perfect translation 100, or is refused."""

import re
import shutil
from pathlib import Path

import pytest
from omegaconf import OmegaConf

pytest.importorskip("fairseq_cli", reason="needs the translation extra")

from recipes.configuration.fingerprint import data_identity
from recipes.configuration.inventory import check_inventory
from recipes.translation import TranslationData
from recipes.translation.languages import corpus_bleu
from recipes.translation.text import fairseq_preprocess

RAW = [f"Der Gartenzwerg, der's mag, trägt heute {number} Regenschirme nach Hause." for number in range(12)]
TOKENIZED = [line.replace(",", " ,").replace(".", " .") for line in RAW]
SPACED = [f"Er zahlt {number} , so heißt es , für Rock 'n' Roll und &amp; ." for number in range(12)]


def subwords(lines):
    return [re.sub(r"(\w{4})(\w{2,})", r"\1@@ \2", line) for line in lines]


def pieces(lines):
    return [" ".join(f"\u2581{word[:4]} {word[4:]}".strip() for word in line.split()) for line in lines]


def binarized(folder, lines, *options, references=None):
    """Run fairseq-preprocess with the same lines as every split of both languages, and return its output folder."""
    splits = ("train", "valid", "test")
    for split in splits:
        for language in ("en", "de"):
            Path(folder, f"{split}.{language}").write_text("\n".join(lines) + "\n", encoding="utf-8")
    prefixes = [f"--{split}pref={folder}/{split}" for split in splits]
    fairseq_preprocess("-s", "en", "-t", "de", f"--destdir={folder}/bin", *prefixes, *options)
    if references:
        Path(folder, "bin/test.de").write_text("\n".join(references) + "\n", encoding="utf-8")
    return folder / "bin"


def bleu_of_the_targets(data):
    data.setup("test")
    translations = {}
    for batch in data.test_dataloader():
        for index, tokens in zip(batch["id"].tolist(), batch["target"], strict=True):
            translations[index] = data.decode(tokens[tokens != data.task.target_dictionary.pad()])
    assert not re.search("@@|\u2581", "".join(translations.values()))
    return corpus_bleu([translations[index] for index in sorted(translations)], data.references("test"), "de")


@pytest.mark.parametrize(
    ("lines", "references", "kind"),
    [
        pytest.param(subwords(TOKENIZED), RAW, "raw", id="subwords"),
        pytest.param(subwords(TOKENIZED), subwords(TOKENIZED), "detokenized", id="subwords beside their input"),
        pytest.param(subwords(TOKENIZED), TOKENIZED, "detokenized", id="subwords beside tokenized text"),
        pytest.param(subwords(TOKENIZED), pieces(RAW), "detokenized", id="subwords beside pieces"),
        pytest.param(TOKENIZED, TOKENIZED, "detokenized", id="words beside their input"),
        pytest.param(pieces(RAW), RAW, "raw", id="pieces"),
        pytest.param(pieces(SPACED), SPACED, "raw", id="pieces of text that Moses would alter"),
        pytest.param(pieces(TOKENIZED), RAW, "raw", id="pieces of tokenized text"),
        pytest.param(pieces(RAW), pieces(RAW), "detokenized", id="pieces beside their input"),
        pytest.param(pieces(RAW), None, "detokenized", id="pieces alone"),
    ],
)
def test_perfect_translations_score_100_in_each_encoding(lines, references, kind, tmp_path):
    data = TranslationData(binarized(tmp_path, lines, "--joined-dictionary", references=references))
    assert data._inventory()["references"] == kind
    assert bleu_of_the_targets(data) == pytest.approx(100)
    if kind == "raw":
        assert data.references("test") == references


@pytest.mark.parametrize("form", ["mmap", "lazy", "cached", "raw"])
def test_each_format_is_read_with_the_further_parts_of_its_training_set(form, tmp_path):
    folder = binarized(tmp_path, subwords(TOKENIZED), "--joined-dictionary", f"--dataset-impl={form}", references=RAW)
    for path in list(folder.glob("train.*")):
        shutil.copy(path, folder / path.name.replace("train", "train1"))
    data = TranslationData(folder, batch_multiple=1)
    data.prepare_data()
    assert data._inventory()["training_sentences"] == 2 * len(RAW)
    batches = data.train_dataloader().iterator.next_epoch_itr()
    assert sorted(data.decode(tokens) for batch in batches for tokens in batch["target"]) == sorted(2 * RAW)
    assert bleu_of_the_targets(data) == pytest.approx(100)


def test_the_fingerprint_follows_the_sentences_and_not_their_folder(tmp_path):
    def fingerprint(name, lines):
        (tmp_path / name).mkdir()
        folder = binarized(tmp_path / name, lines, "--joined-dictionary")
        (folder / "preprocess.log").write_text(name)
        return data_identity({"root": str(folder)}, TranslationData(folder))["data_fingerprint"]

    assert fingerprint("first", TOKENIZED) == fingerprint("again", TOKENIZED) != fingerprint("other", TOKENIZED[::-1])


def test_translations_that_stay_encoded_are_not_compared_with_plain_text(tmp_path):
    lines = [line.replace("@@ ", " ##") for line in subwords(TOKENIZED)]
    with pytest.raises(ValueError, match=r"translations stay encoded, .* Set data\.bpe"):
        TranslationData(binarized(tmp_path, lines, references=RAW))._inventory()


def test_separate_dictionaries_are_refused_only_for_a_model_that_shares_its_embedding(tmp_path):
    folder = binarized(tmp_path, TOKENIZED)
    with (folder / "dict.de.txt").open("a") as file:
        file.write("Zusatz 1\n")
    inventory = TranslationData(folder)._inventory()
    config = OmegaConf.create({"data": {"root": "bin"}, "model": {"settings": {"share_all_embeddings": False}}})
    check_inventory(inventory, config)
    config.model.settings.share_all_embeddings = True
    with pytest.raises(ValueError, match=r"separate dictionary .* model\.settings\.share_all_embeddings=false"):
        check_inventory(inventory, config)


def test_a_folder_that_cannot_be_read_is_refused_with_its_cause(tmp_path):
    folder = binarized(tmp_path, TOKENIZED, "--dataset-impl=lazy")
    with pytest.raises(ValueError, match=r"takes the ':' in .*at_12:00 for a separator"):
        TranslationData(shutil.copytree(folder, tmp_path / "at_12:00")).prepare_data()
    with pytest.raises(FileNotFoundError, match="whose languages are de, en"):
        TranslationData(folder, target="fr").prepare_data()
    (folder / "test.en-de.de.bin").write_bytes(b"")
    with pytest.raises(ValueError, match=r"test\.en-de\.\* are truncated"):
        TranslationData(folder).setup("test")
    (folder / "dict.de.txt").write_text("twice 1\ntwice 1\n")
    with pytest.raises(ValueError, match=r"dict\.de\.txt is no dictionary of fairseq \(Duplicate"):
        TranslationData(folder).setup("fit")
