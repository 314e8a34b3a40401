"""Text files as people, Windows and browsers save them."""

import codecs
import gzip
import io
import lzma
import unicodedata

import pytest

from recipes.storage import lines
from recipes.storage.lines import (
    iterate_lines,
    read_chunks,
    read_lines,
    read_numbers,
    read_pairs,
    read_standard_input,
    read_text,
)

LINES = ["Ein Café.", "", "Grüße – 日本"]
TEXT = "\n".join(LINES) + "\n"

SAVED = {
    "utf-8": TEXT.encode(),
    "with a mark": codecs.BOM_UTF8 + TEXT.encode(),
    "joined of two with marks": b"".join(codecs.BOM_UTF8 + line.encode() + b"\n" for line in LINES),
    "Windows": TEXT.replace("\n", "\r\n").encode(),
    "Windows twice": TEXT.replace("\n", "\r\r\n").encode(),
    "old Mac": TEXT.replace("\n", "\r").encode(),
    "without an end": TEXT.removesuffix("\n").encode(),
    "accents apart": unicodedata.normalize("NFD", TEXT).encode(),
    "unseen characters": TEXT.replace("Ein Café", "Ein\u00a0Ca\u00adf\u200bé").encode(),
}


@pytest.mark.parametrize("content", SAVED.values(), ids=SAVED)
def test_the_same_lines_are_read_however_they_are_saved(content, tmp_path):
    (tmp_path / "train[1]*.de").write_bytes(content)
    (tmp_path / "train.de.gz").write_bytes(gzip.compress(content[:5]) + gzip.compress(content[5:]))
    assert [read_lines(path) for path in tmp_path.iterdir()] == [LINES, LINES]


@pytest.mark.parametrize("content", SAVED.values(), ids=SAVED)
def test_the_text_does_not_depend_on_where_blocks_end(content, tmp_path, monkeypatch):
    (tmp_path / "text").write_bytes(content)
    for size in range(4, 20):
        monkeypatch.setattr(lines, "BLOCK_CHARACTERS", size)
        assert list(iterate_lines(tmp_path / "text")) == LINES


@pytest.mark.parametrize("word", ["ACGT", "e\u0323\u0302x", "e\u00ad\u0301", unicodedata.normalize("NFD", "한국어")])
def test_a_text_without_spaces_is_read_in_small_chunks_and_normalized_as_a_whole(word, tmp_path, monkeypatch):
    (tmp_path / "text").write_text(50 * word, encoding="utf-8")
    for size in range(5, 12):
        monkeypatch.setattr(lines, "BLOCK_CHARACTERS", size)
        chunks = list(read_chunks(tmp_path / "text"))
        assert max(map(len, chunks)) <= 2 * size
        assert "".join(chunks) == 50 * unicodedata.normalize("NFC", word.replace("\u00ad", ""))


@pytest.mark.parametrize("end", [b"\xe9 au lait", b"\xc3"], ids=["Latin-1", "truncated"])
def test_a_decoding_error_in_a_later_block_names_its_line(end, tmp_path, monkeypatch):
    monkeypatch.setattr(lines, "BLOCK_CHARACTERS", 16)
    (tmp_path / "text").write_bytes("Café\n".encode() * 40 + b"Caf" + end)
    with pytest.raises(ValueError, match=f"text is not UTF-8 text: line 41 has the byte {end[0]:#x}"):
        read_text(tmp_path / "text")


def test_only_line_ends_end_a_line(tmp_path):
    (tmp_path / "text").write_bytes("a\u2028b\u0085c\x0cd\re\nf".encode())
    assert read_text(tmp_path / "text") == "a\u2028b\u0085c\x0cd\re\nf"


REFUSED = {
    "windows": ("Gruß\nCafé".encode("cp1252"), "line 1 has the byte 0xdf. .*iconv -f WINDOWS-1252"),
    "with_mark": ("Cafe".encode("utf-16"), "is not UTF-8 .*iconv -f UTF-16"),
    "without_mark": ("Cafe".encode("utf-16-le"), "has the byte 0x00. .*iconv -f UTF-16"),
    "gzipped": (gzip.compress(b"text"), "needs the suffix .gz"),
    "text.xz": (lzma.compress(b"text"), "other archives must be unpacked"),
    "cut.gz": (gzip.compress(b"text" * 99, mtime=0)[:-9], "cannot be unpacked: .*Copy or download it again"),
    "plain.gz": (b"text", "remove .gz from the name"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_file_that_is_not_utf_8_is_refused_with_the_fix(name, tmp_path):
    content, message = REFUSED[name]
    (tmp_path / name).write_bytes(content)
    with pytest.raises(ValueError, match=f"{name} .*{message}"):
        read_text(tmp_path / name)


@pytest.mark.filterwarnings("ignore:1 pairs of .* are left out")
@pytest.mark.parametrize(
    ("english", "german"), [("a\nb\n", "A\nB\n\n"), ("a\n\nb\n", "A\n \nB\n"), ("a\nb\nc", "A\nB\n\n")]
)
def test_pairs_without_text_are_left_out(english, german, tmp_path):
    for name, text in (("en", english), ("de", german)):
        (tmp_path / name).write_text(text)
    assert read_pairs(tmp_path / "en", tmp_path / "de") == [("a", "A"), ("b", "B")]


def test_sides_of_different_length_and_without_text_are_refused(tmp_path):
    for name, text in {"en": "a\nb\nc\n", "de": "A\nB\n", "empty": ""}.items():
        (tmp_path / name).write_text(text)
    with pytest.raises(ValueError, match=r"en has 3 lines and .*de has 2: sentence pairs must stand on the same lines"):
        read_pairs(tmp_path / "en", tmp_path / "de")
    with pytest.raises(ValueError, match="have no sentences"):
        read_pairs(tmp_path / "empty", tmp_path / "empty")


def piped(monkeypatch, content):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content), "cp1252"))
    return read_standard_input()


@pytest.mark.parametrize("form", SAVED)
def test_the_standard_input_is_read_as_a_file_is(form, monkeypatch):
    assert piped(monkeypatch, SAVED[form]) == LINES


def test_the_standard_input_is_utf_8_in_every_locale(monkeypatch):
    assert piped(monkeypatch, b"") == []
    with pytest.raises(ValueError, match="The standard input is not UTF-8 text: line 2"):
        piped(monkeypatch, "Zwei\nBäume\n".encode("cp1252"))


def numbers(folder, text):
    (folder / "metrics.csv").write_bytes(text.encode())
    return read_numbers(folder / "metrics.csv", "step")


@pytest.mark.parametrize(
    "text",
    [
        "step,loss,rate\n9,0.5,\n19.0,,2.5E-01\n,,\n",
        "\ufeffstep, loss, rate\r\n9, 0.5\r\n \r\n19,,0.25,\r\n",
        'step,loss,rate,remark\n9,0.5,,"fine, so far"\n19,,0.25,\n',
    ],
)
def test_the_numbers_of_a_log_are_read_without_empty_cells_and_remarks(text, tmp_path):
    assert numbers(tmp_path, text) == [{"step": 9, "loss": 0.5}, {"step": 19, "rate": 0.25}]


DAMAGED = {
    "has no column 'step'. Save it with commas": "step;loss\n9;0,5\n",
    "line 2 has more values": "step,loss\n9,0,5\n",
    "loss in line 2 is 'n/a', not a number": "step,loss\n9,n/a\n19,0.5\n",
    "loss in line 2 is '0,5', not a number": 'step,loss\n9,"0,5"\n19,1\n',
    "line 2 cannot be split: field larger": "step\n" + "7" * 140_000,
    "limit of 2,000,000 rows": "step\n" + "1\n" * 2_000_001,
    "50,000,000 cells": "step" + ",a" * 10_000 + "\n1" * 10_000,
}


@pytest.mark.parametrize("message", DAMAGED)
def test_a_damaged_or_oversized_log_is_a_value_error(message, tmp_path):
    with pytest.raises(ValueError, match=message):
        numbers(tmp_path, DAMAGED[message])


def test_a_log_above_the_limit_is_refused_unread(tmp_path):
    with (tmp_path / "metrics.csv").open("wb") as file:
        file.truncate(lines.MAX_CSV_BYTES + 1)
    with pytest.raises(ValueError, match="at most 256 MiB"):
        read_numbers(tmp_path / "metrics.csv")
