"""With the caches, Hydra composes what it composes without them, also after a file or a variable has changed."""

import subprocess
from pathlib import Path

import pytest
from hydra import compose, initialize_config_dir
from omegaconf import OmegaConf

from tests.harness import busy
from tests.preloaded import python

ROOT = Path(__file__).parents[1]

PRINT_NODES = """
import sys
from hydra import compose, initialize_config_dir

def show(node, parent):
    content = vars(node).get("_content")
    print(type(node), node._parent is parent, vars(node._metadata) | {"resolver_cache": None}, repr(node))
    for child in content.values() if isinstance(content, dict) else content if isinstance(content, list) else ():
        show(child, node)

if sys.argv[2] == "cached":
    from tests import caches
    caches.install()
with initialize_config_dir(sys.argv[1], version_base="1.3"):
    for value in ("{b:[1,{c:null},[]],d:{},e:'???',f:${seed}}", "1"):
        show(compose("train", ["experiment=cifar10/sgp", f"+a={value}"], return_hydra_config=True), None)
"""


def test_all_nodes_are_those_of_the_unchanged_libraries():
    def nodes(how):
        words = [python(), "-c", PRINT_NODES, ROOT / "conf", how]
        return subprocess.check_output(words, cwd=ROOT, text=True, timeout=120 * busy()).splitlines()

    assert nodes("cached") == nodes("plain") != []


@pytest.fixture
def composed(tmp_path):
    """Return a function that writes a primary config and a file that it includes, and composes them."""

    def composed(primary, included="", *overrides):
        (tmp_path / "group").mkdir(exist_ok=True)
        (tmp_path / "group/one.yaml").write_text(included)
        (tmp_path / "main.yaml").write_text(f"defaults: [group: one, _self_]\n{primary}")
        with initialize_config_dir(str(tmp_path), version_base="1.3"):
            return compose("main", list(overrides))

    return composed


def test_an_edited_file_is_merged_again(composed):
    assert [composed("", f"a: {text}").group.a for text in ("1", "'1'", "2")] == [1, "1", 2]
    assert composed("", "# @package other\na: 2") == {"other": {"a": 2}}


def test_a_merge_that_reads_a_variable_is_repeated(composed, monkeypatch):
    for value in (1, 2):
        monkeypatch.setenv("OF_MERGE", f"{{b: {value}}}")
        assert composed("group: {a: {c: 0}}", "a: ${oc.create:${oc.env:OF_MERGE}}").group.a == {"b": value, "c": 0}


def test_a_merge_does_not_keep_its_time(composed):
    first, second = (composed("group: {a: 0, b: '${now:%s.%f}'}", "a: ${now:%s.%f}").group.b for _ in range(2))
    assert first != second


def test_an_interpolation_selects_a_file(composed, tmp_path):
    (tmp_path / "more").mkdir()
    (tmp_path / "more/one.yaml").write_text("b: 2")
    assert OmegaConf.to_container(composed("", "a: 1", "+more=${group}")) == {"group": {"a": 1}, "more": {"b": 2}}
