"""The text recipe: tokens, batches, and the same small GPT whole and in shards."""

import math
import sys
import tracemalloc
from pathlib import Path

import pytest
import torch

from recipes.storage.record import Record
from recipes.text.data import Pieces, TextFile
from recipes.text.tokens import BytePairs, Characters
from tests.recipes.small_runs import run_all

TEXT = "the cat sat on the mat, the bat thought thrice — naïve\n" * 3


def test_the_character_tokenizer_round_trips():
    tokens = Characters(TEXT, 64)
    assert tokens.decode(tokens.encode(TEXT)) == TEXT
    assert int(tokens.encode(TEXT).max()) < len(set(TEXT))
    with pytest.raises(ValueError, match="different characters, more than vocabulary=5"):
        Characters(TEXT, 5)


def test_byte_pair_encoding_merges_the_most_frequent_pair_first_and_round_trips():
    tokens = BytePairs(TEXT, 262)
    assert list(tokens.merges.values()) == [256, 257, 258, 259, 260, 261]
    assert next(iter(tokens.merges)) == (ord("t"), ord("h"))  # of the, thought, thrice
    for text in (TEXT, "another text: ß"):
        assert tokens.decode(tokens.encode(text)) == text
    assert len(tokens.encode(TEXT)) < len(TEXT.encode())
    assert len(BytePairs("aa", 1000).merges) == 1  # there are no more pairs
    with pytest.raises(ValueError, match="at least 256 for byte_pair, got 100"):
        BytePairs(TEXT, 100)


@pytest.mark.parametrize("kind", ["character", "byte_pair"])
def test_long_words_have_the_same_tokens_however_the_text_is_cut(kind, tmp_path, monkeypatch):
    text = "\t".join(TEXT.replace(" ", "")[:length].replace("\n", "\u3000") for length in range(10, 90, 7))
    (tmp_path / "text").write_text(text, encoding="utf-8")
    monkeypatch.setattr("recipes.storage.lines.BLOCK_CHARACTERS", 7)
    data = TextFile(str(tmp_path / "text"), kind, vocabulary=280, length=4)
    data.setup("fit")
    whole = (Characters if kind == "character" else BytePairs)(text, 280).encode(text)
    assert torch.cat([*data.parts.values()]).tolist() == whole.tolist()


def test_byte_pair_refuses_a_word_that_would_exhaust_the_memory(tmp_path, monkeypatch):
    monkeypatch.setattr("recipes.text.data.MAX_WORD", 100)
    (tmp_path / "genome.txt").write_text("ACGT" * 26)
    with pytest.raises(ValueError, match=r"genome\.txt has more than 100 characters .* data\.tokens=character"):
        TextFile(str(tmp_path / "genome.txt"), "byte_pair").setup("fit")


def test_sequences_overlap_by_the_last_target_token():
    pieces = Pieces(torch.arange(10), 3)
    assert len(pieces) == 3
    assert pieces[[0, 2]].tolist() == [[0, 1, 2, 3], [6, 7, 8, 9]]


@pytest.mark.parametrize("kind", ["character", "byte_pair"])
def test_a_text_has_to_be_long_enough(kind, tmp_path):
    for text in ("", "a text"):
        (tmp_path / "text").write_text(text)
        with pytest.raises(ValueError, match=f"text has {len(text)} tokens: too few .* sequences of 64"):
            TextFile(str(tmp_path / "text"), kind).setup("fit")


def test_text_that_is_held_out_lies_between_what_is_trained_and_tested_on(tmp_path):
    (tmp_path / "text").write_text(TEXT * 20)
    every, held = (TextFile(str(tmp_path / "text"), length=8, held_out=share) for share in (0, 0.2))
    for data in (every, held):
        data.setup("fit")
    assert torch.equal(held.parts["test"], every.parts["test"])
    assert torch.equal(torch.cat([held.parts["train"], held.parts["held"]]), every.parts["train"])
    assert len(held.parts["held"]) == pytest.approx(0.2 * len(every.parts["train"]), abs=1)


@pytest.fixture
def small_chunks(monkeypatch):
    """Cache every file, and read it in many chunks."""
    monkeypatch.setattr("recipes.text.data.MIN_CACHED_BYTES", 0)
    monkeypatch.setattr("recipes.storage.lines.BLOCK_CHARACTERS", 50)


@pytest.mark.parametrize(
    ("kind", "vocabulary", "token_bytes"), [("character", 256, 1), ("byte_pair", 270, 2), ("character", 40_000, 4)]
)
def test_cached_tokens_equal_the_tokens_of_the_whole_text(kind, vocabulary, token_bytes, small_chunks, tmp_path):
    text = (TEXT + "  \n\n" + "".join(map(chr, range(0x4E00, 0x4E00 + 200)))) * 5
    (tmp_path / "text").write_text(text, encoding="utf-8")
    expected = (Characters if kind == "character" else BytePairs)(text, vocabulary).encode(text)
    options = {"length": 8, "cache": str(tmp_path / "cache")}
    TextFile(str(tmp_path / "text"), kind, vocabulary, **options).prepare_data()
    (file,) = (tmp_path / "cache").iterdir()
    assert file.stat().st_size == token_bytes * len(expected)
    data = TextFile(str(tmp_path / "text"), kind, vocabulary, **options)
    data._tokenize = None  # another process only maps the file
    data.setup("fit")
    assert torch.equal(torch.cat([data.parts["train"], data.parts["test"]]).long(), expected)
    torch.testing.assert_close(Pieces(data.parts["train"], 8)[[1]], expected[None, 8:17])
    if sys.platform == "linux":
        assert str(file) in Path("/proc/self/maps").read_text()


def test_tokenizing_takes_less_memory_than_the_file(tmp_path, monkeypatch):
    monkeypatch.setattr("recipes.storage.lines.BLOCK_CHARACTERS", 2**16)
    (tmp_path / "text").write_text(TEXT * 250_000, encoding="utf-8")
    tracemalloc.start()  # sees Python's and NumPy's allocations
    try:
        TextFile(str(tmp_path / "text"), cache=str(tmp_path / "cache")).setup("fit")
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < (tmp_path / "text").stat().st_size  # 43 MB; the table of code points takes 20


def test_an_edited_text_is_tokenized_again(small_chunks, tmp_path):
    for text in ("ab " * 100, "ba " * 101):
        (tmp_path / "text").write_text(text)
        data = TextFile(str(tmp_path / "text"), length=8, cache=str(tmp_path / "cache"))
        data.setup("fit")
    assert data.parts["train"][:3].tolist() == [2, 1, 0]


def test_a_text_is_kept_in_memory_if_the_cache_is_not_writable(small_chunks, tmp_path):
    (tmp_path / "text").write_text("ab " * 100)
    data = TextFile(str(tmp_path / "text"), length=8, cache=str(tmp_path / "text" / "cache"))
    with pytest.warns(UserWarning, match="text/cache cannot be written .* Set data.cache="):
        data.setup("fit")
    assert data.parts["train"].tolist() == [1, 2, 0] * 90


@pytest.mark.slow
@pytest.mark.processes
def test_the_gpt_trains_with_and_without_fsdp(tmp_path):
    text = tmp_path / "text.txt"
    text.write_text("".join(f"{number} times {number} is {number**2}.\n" for number in range(2000)))
    short = ["trainer.devices=2", "trainer.max_epochs=2", "trainer.limit_train_batches=12", "data.batch_size=8"]
    short += [f"data.path={text}", "model.layers=1", "model.width=32", "schedule.warmup_epochs=0"]
    shards = ["experiment=text/slowmo_fsdp", "strategy.workers=1", "strategy.algorithm.sync_every=1"]
    runs = {
        tmp_path / "ddp": ["experiment=text/ddp", *short],
        # One worker whose outer step takes all of each inner one is FSDP2 alone, which does what DDP does.
        tmp_path / "shards": [*shards, "strategy.algorithm.slow_momentum=0", *short],
        tmp_path / "pairs": [*shards, "data.tokens=byte_pair", "data.vocabulary=300", *short],
    }
    run_all(runs)
    ddp, sharded, pairs = (Record.read(folder) for folder in runs)
    assert (ddp.workers, sharded.workers) == (2, 1)
    assert ddp.steps == sharded.steps == 24
    assert ddp.parameters == sharded.parameters
    assert sharded.value == pytest.approx(ddp.value, rel=1e-3)
    assert ddp.value < math.log(256) - 1
    assert pairs.value < math.log(300)
