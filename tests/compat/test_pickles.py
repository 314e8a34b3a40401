"""``slowmo-upgrade`` rewrites the files that name classes under the paths of earlier versions."""

import pytest
import torch
from torch.serialization import get_unsafe_globals_in_checkpoint, safe_globals

from lightning_slowmo import LocalSGD, QuantizedHook, SlowMo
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
    """Save something whose class a version had under another path. The format without an archive can be edited."""
    torch.save(content, file, _use_new_zipfile_serialization=False)
    kind = content if isinstance(content, type) else type(content)
    today, then = f"c{kind.__module__}\n{kind.__name__}\n", f"clightning_slowmo.{module}\n{name}\n"
    assert today.encode() in file.read_bytes()
    file.write_bytes(file.read_bytes().replace(today.encode(), then.encode()))


@pytest.mark.parametrize(
    ("module", "name", "content"),
    [
        ("outer", "SlowMo", SlowMo(sync_every=7)),
        ("algorithms.slow_momentum", "SlowMo", SlowMo(sync_every=7)),
        ("strategies.quantized_hook", "QuantizedHook", QuantizedHook),
        ("algorithms.outer_loop", "OuterLoop", OuterLoop),
    ],
)
def test_a_class_gets_the_path_under_which_the_safe_loader_allows_it(module, name, content, tmp_path):
    save_as_in(module, name, content, file := tmp_path / "saved.pt")
    main([str(file)])
    with safe_globals([SlowMo, LocalSGD, QuantizedHook, OuterLoop]):
        assert torch.load(file, weights_only=True) == content


def test_a_file_stays_as_it_is_if_a_class_is_gone_or_an_original_exists(tmp_path, capsys):
    save_as_in("compression", "ErrorFeedback", OuterLoop, file := tmp_path / "saved.pt")
    content = file.read_bytes()
    for message in ("has no lightning_slowmo.compression.ErrorFeedback", "has been rewritten already"):
        with pytest.raises(SystemExit, match="1"):
            main([str(file)])
        assert message in capsys.readouterr().err
        assert file.read_bytes() == content
        file.with_name("saved.pt.original").touch()
