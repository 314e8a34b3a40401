"""The limits within which the files of a run's folder are read."""

import json
import os
import time

import pytest
import yaml

from recipes.storage.record import FILE, Record
from recipes.storage.run_files import (
    MAX_BYTES,
    MAX_DEPTH,
    MAX_VALUES,
    DamagedFile,
    read_json,
    read_unresolved,
    read_yaml,
)
from recipes.storage.run_folder import CONFIG, saved_config


def chained(first, link, length):
    """Return YAML in which each entry uses the one before, whose alias replaces ``@`` in the link."""
    return f"a0: &a0 {first}\n" + "".join(f"a{n + 1}: &a{n + 1} {link.replace('@', f'*a{n}')}\n" for n in range(length))


BEYOND = {
    "nested": ("[" * 500_000, "nested deeper|nesting depth"),
    "large": (f'"{"x" * MAX_BYTES}"', "more than 2 MB"),
    "many values": (json.dumps([0] * 3 * MAX_VALUES), "more than 100,000 values"),
    "cut off": ('{"run": [1,', "damaged"),
}

BEYOND_IN_YAML = {
    "aliases that multiply": (chained("[1]", "[@, @, @, @]", 20), "more than 100,000 values"),
    "aliases that nest": (chained("[1]", "[@]", 2 * MAX_DEPTH), "nested deeper"),
    "aliases of a long text": (chained("x" * 100_000, "[@, @]", 6), "more than 2 MB"),
    "an alias within itself": ("&a [*a]", "nested deeper"),
    "merges that multiply": (chained("{x: 1}", "{<<: [@, @, @, @]}", 20), "merge"),
    "a number in base 60": ("1" + ":1" * 500_000, "damaged"),
    "a wrong shape": ("run: 1", "run is not a mapping"),
    "a missing group": ("run: {}", "it lacks 'data'"),
}


@pytest.mark.parametrize(
    ("name", "kind"), [*((FILE, kind) for kind in BEYOND), *((CONFIG, kind) for kind in BEYOND | BEYOND_IN_YAML)]
)
def test_a_file_beyond_a_limit_is_refused_quickly_by_its_name(name, kind, tmp_path):
    text, cause = (BEYOND | BEYOND_IN_YAML)[kind]
    (tmp_path / name).write_text(text)
    start = time.process_time()
    with pytest.raises(DamagedFile, match=cause) as refusal:
        Record.read(tmp_path) if name == FILE else saved_config(tmp_path)
    assert time.process_time() - start < 5
    assert name in str(refusal.value)


def test_a_pipe_is_not_waited_for(tmp_path):
    os.mkfifo(tmp_path / CONFIG)
    with pytest.raises(DamagedFile, match="not a regular file"):
        saved_config(tmp_path)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(("read", "dump"), [(read_json, json.dumps), (read_yaml, yaml.safe_dump)])
def test_a_file_within_the_limits_is_read_as_plain_data(read, dump, encoding, tmp_path):
    shared = [-3, 0.5, "${oc.env:HOME}", "Läufe"]
    content = {"a": shared, "b": shared, "deep": json.loads("[" * (MAX_DEPTH - 1) + "]" * (MAX_DEPTH - 1))}
    (tmp_path / "file").write_text(dump(content), encoding=encoding)
    assert read(tmp_path / "file") == content


def referring(first, times, length, reference="${{a{}}}"):
    return {"a0": first} | {f"a{n + 1}": reference.format(n) * times for n in range(length)}


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (referring("x", 10, 9), "5,000 references"),
        ({"inner": referring("x", 10, 9, "${{.a{}}}")}, "5,000 references"),
        ({"list": ["x", *(f"${{list.{n}}}" * 10 for n in range(9))]}, "5,000 references"),
        (referring("x" * 100_000, 2, 5), "more than 2 MB"),
        (referring([0] * 10_000, 2, 4), "100,000 values"),
        ({"a": "${a}" * 10}, "nested deeper"),
    ],
)
def test_references_count_towards_the_limits(content, cause, tmp_path):
    (path := tmp_path / "config.yaml").write_text(yaml.safe_dump(content))
    with pytest.raises(DamagedFile, match=cause):
        read_unresolved(path)


def test_ordinary_references_are_left_as_they_are(tmp_path):
    content = {"paths": {"root": "${oc.env:ROOT}", "data": "${.root}/${absent.key}"}, "data": {"all": ["${...paths}"]}}
    (path := tmp_path / "config.yaml").write_text(yaml.safe_dump(content))
    assert read_unresolved(path) == content
