"""Pickles survive the move of a class, and ``slowmo-upgrade`` rewrites those that name something else that is gone."""

import io
import pickle
import re
import subprocess
import sys

import pytest
import torch
from torch.serialization import get_unsafe_globals_in_checkpoint, safe_globals

import lightning_slowmo
from lightning_slowmo import PRESETS, LocalSGD, QuantizedHook, Ramp, SlowMo, SyncReport
from lightning_slowmo.engine.migrations.moved_modules import MOVED
from lightning_slowmo.engine.migrations.pickles import main
from lightning_slowmo.runtime.outer_loop import OuterLoop
from tests.compat import runs
from tests.compat.archives import archive


@pytest.mark.parametrize(("version", "moment"), [("0.5", "after"), ("0.6", "after"), ("0.6", "during")])
def test_a_model_that_was_pickled_with_hooks_loses_them_and_computes_the_same(version, moment, tmp_path):
    with archive(version) as files:
        files.extract(f"./pickled {moment} training.pt", tmp_path, filter="data")
    (file,) = tmp_path.iterdir()
    content = file.read_bytes()
    main([str(file)])
    assert file.with_name(f"{file.name}.original").read_bytes() == content
    assert not [name for name in get_unsafe_globals_in_checkpoint(file) if "slowmo" in name]
    loaded, fresh, x = torch.load(file, weights_only=False), runs.Net("").net, torch.randn(4, 6, dtype=torch.float64)
    torch.testing.assert_close(loaded(x), fresh(x))
    assert not loaded.load_state_dict(fresh.state_dict()).missing_keys


def save_as_in(module, name, content, file):
    """Save a class that a version had under another path. The format without an archive can be edited."""
    torch.save(content, file, _use_new_zipfile_serialization=False)
    today, then = f"c{content.__module__}\n{content.__name__}\n", f"clightning_slowmo.{module}\n{name}\n"
    assert today.encode() in file.read_bytes()
    file.write_bytes(file.read_bytes().replace(today.encode(), then.encode()))


@pytest.mark.parametrize(
    ("module", "name", "content"),
    [
        ("outer", "SlowMo", SlowMo),
        ("algorithms.slow_momentum", "SlowMo", SlowMo),
        ("strategies.quantized_hook", "QuantizedHook", QuantizedHook),
        ("algorithms.outer_loop", "OuterLoop", OuterLoop),
    ],
)
def test_a_class_gets_the_path_under_which_the_safe_loader_allows_it(module, name, content, tmp_path):
    save_as_in(module, name, content, file := tmp_path / "saved.pt")
    main([str(file)])
    with safe_globals([SlowMo, LocalSGD, QuantizedHook, OuterLoop]):
        assert torch.load(file, weights_only=True) == content


REPORT_OF_0_17 = b"clightning_slowmo.engine.report\nSyncReport\n)\x81}(Vbytes_sent\nI7\nub."


@pytest.mark.processes
def test_a_program_that_imports_only_pickle_loads_old_and_new_reports():
    program = "import pickle, sys; print(*(pickle.load(sys.stdin.buffer).bytes_sent for _ in 'ab'))"
    pickles = REPORT_OF_0_17 + pickle.dumps(SyncReport(8))
    assert subprocess.check_output([sys.executable, "-c", program], input=pickles, timeout=200).split() == [b"7", b"8"]


@pytest.mark.parametrize(
    "path",
    [
        "outer.SlowMo",
        "algorithms.slow_momentum.SlowMo",
        "algorithms.schedules.Stages",
        "strategies._quantized.ddp_hook.QuantizedHook",
    ],
)
def test_pickle_finds_a_class_under_an_earlier_path(path):
    module, _, name = path.rpartition(".")
    assert pickle.loads(f"clightning_slowmo.{module}\n{name}\n.".encode()) is getattr(lightning_slowmo, name)


@pytest.mark.parametrize("module", MOVED)
def test_a_moved_module_has_its_pickled_names_and_no_other(module):
    for name in MOVED[module].split():
        assert pickle.loads(f"clightning_slowmo.{module}\n{name}\n.".encode()).__name__ == name
    for name in ("temporarily", "Engine"):
        with pytest.raises(AttributeError, match=name):
            pickle.loads(f"clightning_slowmo.{module}\n{name}\n.".encode())


def test_new_pickles_name_no_module_of_ours_and_the_safe_loader_reads_them():
    content = [*PRESETS.values(), SlowMo(slow_momentum=Ramp({0: 0.0, 9: 0.5})), SyncReport(3, drift=0.5)]
    assert not re.findall(rb"lightning_slowmo\.[\w.]+", pickle.dumps(content))
    torch.save(content, file := io.BytesIO())
    loaded = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    assert loaded == content
    assert [*map(hash, loaded)] == [*map(hash, content)]


@pytest.mark.parametrize("name", ["Engine", "local_steps", "Runtime"])
def test_the_safe_loader_builds_nothing_else_of_ours(name):
    with pytest.raises(pickle.UnpicklingError, match="no configuration or report"):
        lightning_slowmo._unpickle(name, {})


def test_a_configuration_of_0_18_loads_if_the_user_allows_its_class():
    class Earlier:
        def __reduce__(self):
            return LocalSGD, (7,)

    torch.save(Earlier(), file := io.BytesIO())
    assert b"lightning_slowmo.algorithms.local_sgd" in file.getvalue()
    with safe_globals([LocalSGD]):
        assert torch.load(io.BytesIO(file.getvalue()), weights_only=True) == LocalSGD(7)


def test_a_file_stays_as_it_is_if_a_class_is_gone_or_an_original_exists(tmp_path, capsys):
    save_as_in("compression", "ErrorFeedback", OuterLoop, file := tmp_path / "saved.pt")
    content = file.read_bytes()
    for message in ("has no lightning_slowmo.compression.ErrorFeedback", "has been rewritten already"):
        with pytest.raises(SystemExit, match="1"):
            main([str(file)])
        assert message in capsys.readouterr().err
        assert file.read_bytes() == content
        file.with_name("saved.pt.original").touch()
