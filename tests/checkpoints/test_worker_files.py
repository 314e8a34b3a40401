"""What a checkpoint's files hold, how they are written, and which changes of a script they survive."""

import pickle
import resource
import tracemalloc
import warnings
from fractions import Fraction
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from threading import Thread

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.utils._pytree import tree_leaves

from lightning_slowmo import SimulatedStrategy
from lightning_slowmo.checkpoints import worker_files
from lightning_slowmo.checkpoints.checkpoint_io import StreamingCheckpointIO
from tests.engine.quantized_bases import QUANTIZERS
from tests.strategies.models import Regression, data, numbers, trainer

WRAPPERS = {"compiled": partial(torch.compile, backend="eager"), "recomputed": checkpoint_wrapper}


class Wrapped(Regression):
    """Saves and loads its weights under their plain names, as scripts do that let compilation be switched."""

    def __init__(self, wrapper=None):
        super().__init__(adam=True)
        if wrapper:
            self.net = WRAPPERS[wrapper](self.net)

    def on_load_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = dict(zip(self.state_dict(), checkpoint["state_dict"].values(), strict=True))


def fit(model, preset, folder=None, resume=None, callbacks=(), epochs=2, **options):
    """Train for epochs of 14 steps, which end between two syncs or with an all-reduce in flight."""
    saving = [ModelCheckpoint(folder, "{epoch}", save_top_k=-1)] if folder else []
    strategy = SimulatedStrategy(preset, workers=2, **options)
    fitting = trainer(
        1, strategy, max_epochs=epochs, callbacks=[*saving, *callbacks], enable_checkpointing=bool(folder)
    )
    fitting.fit(model, data(0, 112), ckpt_path=resume)
    return fitting


def matrices(file):
    leaves = tree_leaves(torch.load(file))
    return {t.numpy().tobytes() for t in leaves if isinstance(t, torch.Tensor) and t.dim() == 2 and t.any()}


@pytest.mark.parametrize("preset", ["slowmo", "lean", "allreduce"])
def test_per_worker_files_repeat_nothing_and_are_not_taken_for_checkpoints(tmp_path, preset):
    fit(whole := Regression(adam=True), preset, tmp_path)
    assert sorted(file.name for file in tmp_path.rglob("*.ckpt")) == ["epoch=0.ckpt", "epoch=1.ckpt"]
    first, second = (tmp_path / ".slowmo/workers/epoch=0.ckpt.slowmo").iterdir()
    assert matrices(tmp_path / "epoch=0.ckpt").isdisjoint(matrices(first) | matrices(second))
    fit(resumed := Regression(adam=True), preset, resume=tmp_path / "epoch=0.ckpt")
    assert numbers(resumed) == numbers(whole)


@pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="needs Linux")
@pytest.mark.parametrize("preset", ["slowmo", "lean", "osgp"])
def test_no_file_stays_mapped_after_a_resume(tmp_path, preset):
    fit(Regression(adam=True, batch_norm=True), preset, tmp_path, epochs=1)
    maps = []
    read = LambdaCallback(on_train_start=lambda *_: maps.append(Path("/proc/self/maps").read_text()))
    fit(Regression(adam=True, batch_norm=True), preset, resume=tmp_path / "epoch=0.ckpt", callbacks=[read])
    assert not [line for line in maps[0].splitlines() if str(tmp_path) in line]


def test_a_checkpoint_is_not_serialized_in_memory(tmp_path):
    fitting = fit(Regression(adam=True, hidden=2**15, lr=1e-5), "slowmo", epochs=1)
    tracemalloc.start()
    fitting.save_checkpoint(tmp_path / "large.ckpt")
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < (tmp_path / "large.ckpt").stat().st_size / 5  # one copy of the model


def test_a_failed_write_leaves_the_previous_checkpoint(tmp_path):
    plugin, path = StreamingCheckpointIO(), tmp_path / "last.ckpt"
    plugin.save_checkpoint({"step": 1}, path)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2**20, limits[1]))
    try:
        with pytest.raises(OSError, match="too large"):
            plugin.save_checkpoint({"weights": torch.zeros(2**20)}, path)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert [*tmp_path.iterdir()] == [path]
    assert plugin.load_checkpoint(path) == {"step": 1}


def test_a_per_worker_file_from_a_web_server_is_read_with_weights_only_by_default(tmp_path, monkeypatch):
    torch.save({"name": Fraction(1, 3)}, tmp_path / "rank0.state")
    monkeypatch.setattr(torch.hub, "get_dir", lambda: str(tmp_path / "hub"))
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        read = partial(worker_files.read, StreamingCheckpointIO(), f"http://127.0.0.1:{server.server_port}/rank0.state")
        try:
            with pytest.raises(pickle.UnpicklingError, match="Fraction"):
                read()
            assert read(weights_only=False) == {"name": Fraction(1, 3)}
        finally:
            server.shutdown()


def test_a_remote_checkpoint_resumes_exactly(tmp_path):
    fit(whole := Regression(adam=True), "lean", f"memory://{tmp_path.name}")
    fit(resumed := Regression(adam=True), "lean", resume=f"memory://{tmp_path.name}/epoch=0.ckpt")
    assert numbers(resumed) == numbers(whole)


def test_the_main_file_alone_resumes_with_the_slow_momentum(tmp_path):
    fit(Regression(), "slowmo", tmp_path, save_worker_state=False)
    assert sorted(file.name for file in tmp_path.iterdir()) == ["epoch=0.ckpt", "epoch=1.ckpt"]
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*per-worker")
        fitting = fit(model := Regression(), "slowmo", resume=tmp_path / "epoch=1.ckpt")
    saved = torch.load(tmp_path / "epoch=1.ckpt")["slowmo"]["state"]["units"][0]["state"]["net.0.weight"]
    loaded = fitting.strategy.engine.runtimes[0].state[model.net[0].weight]
    assert torch.equal(loaded["outer"]["momentum"], saved["outer"]["momentum"])


@pytest.mark.parametrize(
    ("preset", "before", "after"),
    [("slowmo", "compiled", None), ("slowmo", None, "recomputed"), ("lean", "recomputed", "compiled")],
)
def test_slow_state_follows_its_parameter_when_a_wrapper_is_switched(tmp_path, preset, before, after):
    with torch.compiler.set_stance("force_eager"):
        fit(whole := Wrapped(before), preset, tmp_path)
        fit(resumed := Wrapped(after), preset, resume=tmp_path / "epoch=0.ckpt")
    assert numbers(resumed) == numbers(whole)


@pytest.mark.parametrize("preset", ["slowmo", "lean", "osgp"])
def test_state_of_a_renamed_parameter_is_dropped_with_a_warning(tmp_path, preset):
    fit(Wrapped(), preset, tmp_path, epochs=1)
    renamed = Wrapped()
    renamed.net[0] = torch.nn.Sequential(renamed.net[0])
    with pytest.warns(UserWarning, match=r"slow state of net\.0\.bias, net\.0\.weight is dropped"):
        assert fit(renamed, preset, resume=tmp_path / "epoch=0.ckpt").global_step == 28


OF_TORCHAO = "nf4", "int8 subclass"


@pytest.mark.parametrize("kinds", [[kind for kind in QUANTIZERS if kind not in OF_TORCHAO], OF_TORCHAO], ids=", ".join)
def test_a_model_with_a_quantized_base_resumes_exactly(tmp_path, kinds):
    whole, resumed = models = Regression(adam=True), Regression(adam=True)
    for model in models:
        for kind in kinds:
            base = QUANTIZERS[kind](torch.randn(32, 32))
            model.register_parameter(f"base in {kind}", torch.nn.Parameter(base, requires_grad=False))
    fit(whole, "slowmo", tmp_path)
    fit(resumed, "slowmo", resume=tmp_path / "epoch=0.ckpt")
    assert numbers(resumed.net) == numbers(whole.net)
