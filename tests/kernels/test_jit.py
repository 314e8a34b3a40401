"""No failure of numba ends a fit, and its cache never returns the kernels of another version or CPU."""

import ast
import importlib
import resource
import shutil
import sys
import warnings
from contextlib import contextmanager
from pathlib import Path

import numba
import pytest
import torch

from lightning_slowmo import kernels
from lightning_slowmo.kernels import PLAIN, SWITCH, fused, jit, kernels_for

LOOP = """
from lightning_slowmo.kernels.jit import TINY, entry
from lightning_slowmo.kernels.plain import Kernels as FusedKernels

@entry("f8(f8)")
def scaled(x):
    return {}
"""


class Package:
    """Stands in for the module of the fused kernels with a single loop, which compiles in a moment."""

    def __init__(self, folder, monkeypatch):
        self.source, self.cache, self.monkeypatch = folder / "fused.py", folder / "cache", monkeypatch
        self.source.write_text(LOOP.format("x * TINY"))
        monkeypatch.setattr(numba.config, "CACHE_DIR", str(self.cache))
        monkeypatch.setattr(kernels, "__path__", [str(folder), *kernels.__path__])
        monkeypatch.setattr(kernels, "fused", fused)  # which an import replaces
        monkeypatch.setitem(sys.modules, fused.__name__, fused)
        monkeypatch.setattr(kernels, "_compile", kernels._compile.__wrapped__)
        monkeypatch.setattr(sys, "dont_write_bytecode", True)
        monkeypatch.delenv(SWITCH, raising=False)

    def start(self):
        """Choose the kernels as a new process does; return them, and the warnings."""
        self.monkeypatch.setattr(jit, "cache_failures", [])
        sys.modules.pop(fused.__name__, None)
        importlib.invalidate_caches()
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            chosen = kernels_for([torch.zeros(1)])
        return chosen, [str(each.message) for each in caught]

    @property
    def loop(self):
        return sys.modules[fused.__name__].scaled


@pytest.fixture
def package(tmp_path, monkeypatch):
    return Package(tmp_path, monkeypatch)


@contextmanager
def full_disk():
    """Let files be created, as numba does to test a folder, but not written."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (16, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def assert_compiled_with_warning(package, started, cause):
    chosen, (warning,) = started
    assert chosen is not PLAIN
    assert package.loop(2.0) == 2 * jit.TINY
    assert "numba's cache has failed" in warning
    assert cause in warning


@pytest.mark.parametrize("suffix", ["nbi", "nbc"])
@pytest.mark.parametrize(
    ("content", "cause"), [(b"", "EOFError"), (bytes(64), "UnpicklingError")], ids=["empty", "zeros"]
)
def test_a_damaged_file_is_replaced(package, suffix, content, cause):
    assert package.start()[1] == []
    (file,) = package.cache.rglob(f"*.{suffix}")
    file.write_bytes(content)
    started = package.start()
    assert_compiled_with_warning(package, started, cause)
    assert str(file.parent) in started[1][0]
    assert package.start()[1] == []
    assert package.loop.stats.cache_hits


@pytest.mark.parametrize("damaged", [False, True])
def test_the_kernels_are_compiled_if_the_disk_is_full(package, damaged):
    if damaged:
        package.start()
        next(package.cache.rglob("*.nbi")).write_bytes(b"")
    with full_disk():
        started = package.start()
    assert_compiled_with_warning(package, started, "EOFError" if damaged else "File too large")


def test_the_kernels_are_compiled_if_no_folder_is_writable(package, monkeypatch):
    package.cache.touch()  # no folder can be made there, even by root
    monkeypatch.setattr(numba.config, "CACHE_LOCATOR_CLASSES", "UserProvidedCacheLocator")
    assert_compiled_with_warning(package, package.start(), "no locator available")


def test_an_error_of_the_compiler_selects_the_plain_kernels(package):
    package.source.write_text(LOOP.format("x.no_such_attribute"))
    chosen, (warning,) = package.start()
    assert chosen is PLAIN
    assert "cannot compile the kernels (TypingError" in warning


@pytest.mark.parametrize("error", ["ImportError", "OSError", "AttributeError"])
def test_an_error_in_the_import_of_numba_selects_the_plain_kernels(package, tmp_path, monkeypatch, error):
    (tmp_path / "numba.py").write_text(f"raise {error}('built for another numpy')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "numba")
    chosen, (warning,) = package.start()
    assert chosen is PLAIN
    assert f"cannot be imported ({error}: built for another numpy)" in warning


@pytest.mark.parametrize("changed", ["the version", "jit.py", "a file beside it"])
def test_an_upgrade_that_leaves_the_file_of_a_loop_alone_compiles_it_again(package, tmp_path, monkeypatch, changed):
    package.start()
    if changed == "the version":
        monkeypatch.setattr(jit, "__version__", "99.0")
    elif changed == "jit.py":
        monkeypatch.setattr(jit, "__file__", __file__)
    else:
        (tmp_path / "constants.py").write_text("TINY = 3.0")
    monkeypatch.setattr(jit, "TINY", 3.0)
    assert package.start()[1] == []
    assert package.loop(2.0) == 6


def test_the_fingerprint_covers_every_module_from_which_a_loop_imports():
    sources = {file: file.read_text() for file in Path(jit.__file__).parents[1].rglob("*.py")}
    loops = [file for file, text in sources.items() if "@entry(" in text or "@intrinsic" in text]
    assert len(loops) > 3
    for file in set(loops) - {Path(jit.__file__)}:
        for node in ast.walk(ast.parse(sources[file])):
            if isinstance(node, ast.ImportFrom) and node.module.startswith("lightning_slowmo"):
                imported = Path(importlib.import_module(node.module).__file__)
                assert imported == Path(jit.__file__) or imported.parent == file.parent


def test_two_kinds_of_cpu_write_no_file_in_common(package, monkeypatch):
    """Then no order of their writes can give one CPU the machine code of the other."""
    written = []
    for cpu in None, "another":
        monkeypatch.setattr(numba.config, "CPU_NAME", cpu)  # numba's compiler has its target, but names this one
        package.start()
        written.append({file.name for file in package.cache.rglob("*.nb[ic]")})
        shutil.rmtree(package.cache)
    assert [len(names) for names in written] == [2, 2]
    assert written[0].isdisjoint(written[1])


def test_only_a_process_that_compiles_says_so(package, capsys, monkeypatch):
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    package.start()
    assert capsys.readouterr().err.count("Compiling the fused kernels") == 1
    package.start()
    assert "Compiling" not in capsys.readouterr().err
