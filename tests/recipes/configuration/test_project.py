"""A project's own config files win, and a setting that the recipes cannot honour is an error before training."""

import shlex
import shutil
from fractions import Fraction
from pathlib import Path

import lightning as L
import pytest
import pytorch_lightning as pl
import torch
from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig, OmegaConf
from pytorch_lightning.demos import boring_classes
from torch.utils.data import DataLoader, DistributedSampler

from recipes import evaluate, tune
from recipes.launching.jobs import Job, composed
from recipes.launching.preflight import checked
from recipes.report.runs import read_history
from recipes.reproduce import pool
from recipes.reproduce.__main__ import main as reproduce
from recipes.storage import checkpoints
from recipes.storage.record import Record
from recipes.training import job
from tests.harness import run_trainers
from tests.recipes.small_runs import train
from tests.recipes.template_project.src.modules import Blobs, Classifier

pytestmark = pytest.mark.usefixtures("without_rendering")

SIMULATED = ("+trainer.workers=2", "trainer.max_epochs=2", "metric=val/acc", "+trainer.enable_progress_bar=false")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    source = Path(__file__).parent.with_name("template_project")
    shutil.copytree(source / "configs", tmp_path / "configs")
    monkeypatch.syspath_prepend(source)
    monkeypatch.chdir(tmp_path)


def write(name, text):
    Path("configs", name).parent.mkdir(exist_ok=True)
    Path("configs", name).write_text(text)


def configured(*overrides, folder="run"):
    return checked(composed(Job("", Path(folder), ("--config-dir=configs", *overrides))))


def run(*overrides, folder="run", **classes):
    targets = [f"{group}._target_={__name__}.{kind.__name__}" for group, kind in classes.items()]
    return job.run(configured(*SIMULATED, *overrides, *targets, folder=folder))


# Config files ---------------------------------------------------------------------------------------------------------


def test_own_files_win_under_the_built_in_primary_config_and_keep_their_convert():
    Path("configs/train.yaml").unlink()
    config = configured("data=mnist", "+paths=default", "+model._convert_=none")
    model, data = job.build(config)
    assert (type(data).__name__, list(config.callbacks)) == ("Blobs", ["best", "stop"])
    assert isinstance(model.hparams.loss, DictConfig)


def test_a_primary_config_may_have_any_name():
    Path("configs/train.yaml").rename("configs/main.yaml")
    assert configured("--config-name=main", "strategy=lean").trainer.gradient_clip_val == 0.5


def test_costs_and_curves_are_recorded_with_own_callbacks_and_loggers():
    write("logger/one.yaml", "_target_: lightning.pytorch.loggers.CSVLogger\nsave_dir: elsewhere\n")
    record = run("logger=one", "strategy=ddp")
    assert (record.workers, record.steps) == (2, 16)
    assert record.payload_mb == pytest.approx(16 * 4 * record.parameters / 1e6)
    assert record.seconds > 0
    assert "test/acc" in record.metrics
    assert [step for step, row in read_history(Path("run")).items() if "progress/mb_sent" in row] == [7, 15]
    assert len(list(Path("elsewhere").rglob("metrics.csv"))) == 1


@pytest.mark.processes
def test_an_own_progress_bar_with_a_synced_epoch_metric_does_not_deadlock():
    classes = [f"model._target_={__name__}.Classifier", f"data._target_={__name__}.Blobs"]
    classes.append(f"model.net._target_={Classifier.__module__}.Network")
    bar = "+callbacks.bar._target_=lightning.pytorch.callbacks.TQDMProgressBar"
    config = configured("experiment=example", "strategy=ddp", "trainer.max_epochs=1", bar, *classes)
    run_trainers(2, train, {config.run.folder: OmegaConf.to_container(config)})
    metrics = Record.read("run").metrics
    assert metrics["train/epoch_loss"] == pytest.approx(metrics["train/loss"])


def test_callbacks_and_loggers_inside_the_trainer_file_are_used():
    stop = "{_target_:lightning.pytorch.callbacks.EarlyStopping,monitor:val/acc,stopping_threshold:2}"
    assert run(f"+trainer.callbacks=[{stop}]", "+trainer.logger=false").epochs == 1
    assert not Path("run/csv").exists()


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["trainer=ddp"], "trainer.strategy=ddp conflicts .* Select one explicitly"),
        (["+trainer.strategy=fsdp", "strategy=lean"], "Remove it with '~trainer.strategy'"),
        (["train=false"], "Use slowmo-evaluate"),
        (["+tag=a"], "tag is not known"),
        (["data.batch_size=null"], "data.batch_size must be int"),
        ([*SIMULATED, "+strategy.weight=2"], "cannot honour strategy.weight"),
        ([*SIMULATED, "strategy=ddp", "+trainer.sync_batchnorm=true"], "cannot honour trainer.sync_batchnorm"),
    ],
)
def test_a_setting_that_cannot_be_honoured_is_an_error(overrides, message):
    with pytest.raises(ValueError, match=message):
        configured(*overrides)


class AskingHydra(Blobs):
    def setup(self, stage):
        super().setup(stage)
        Path(HydraConfig.get().runtime.output_dir, "seen").write_text(self.hparams.cache)


def test_a_simulated_table_keeps_the_trainer_and_has_hydras_values(monkeypatch, capsys):
    write("table/mine.yaml", "seeds: [1]\nrows: [example strategy=lean]\n")
    write(
        "data/mnist.yaml",
        f"_target_: {__name__}.AskingHydra\nbatch_size: 64\ncache: ${{paths.work_dir}}/${{hydra:job.name}}_${{seed}}",
    )
    monkeypatch.setattr(
        "recipes.reproduce.__main__.train_all", lambda jobs, _: list(filter(None, map(pool._train, jobs)))
    )
    reproduce(["mine", "--config-dir", "configs", "--launch", "simulated", "--folder", "."])
    record = Record.read("mine/example_lean/seed_1")
    assert (record.workers, record.epochs, record.settings["trainer.gradient_clip_val"]) == (2, 4, 0.5)
    assert Path("mine/example_lean/seed_1/seen").read_text() == f"{Path.cwd()}/train_1"
    assert capsys.readouterr().out.count("take precedence over the built-in ones: callbacks/default, data/mnist") == 1


def test_slurm_jobs_and_tuning_keep_the_trainer_and_the_callbacks(monkeypatch, capsys):
    Path("configs/callbacks/default.yaml").rename("configs/callbacks/mine.yaml")
    write("table/mine.yaml", "seeds: [1]\nrows: [example strategy=lean callbacks=mine]\n")
    reproduce(["mine", "--config-dir", "configs", "--launch", "slurm", "--nodes", "3", "--dry-run"])
    assert {"--nodes=3", "--ntasks-per-node=2"} <= set(shlex.split(capsys.readouterr().out.splitlines()[-1]))
    monkeypatch.setattr(tune, "train_all", lambda jobs, _: list(map(pool._train, jobs)))
    tune.main(["mine", "--config-dir", "configs", "--grid", "model.optimizer.lr=x2", "trainer.max_epochs=1"])
    (result,) = Path("outputs/tune").rglob("result.json")
    settings = Record.read(result.parent).settings
    assert (settings["trainer.gradient_clip_val"], settings["callbacks.stop.patience"]) == (0.5, 50)


# Loggers --------------------------------------------------------------------------------------------------------------


class Drawing(Classifier):
    def on_validation_epoch_end(self):
        self.logger.experiment.add_image("weights", self.net[0].weight[None].sigmoid())
        Path(self.logger.log_dir, "drawn").touch()


class NeedingTheRealTrainer(Classifier):
    def on_train_start(self):
        self.directory = self.trainer.checkpoint_callback.dirpath


def test_a_module_has_its_chosen_logger_in_the_check_in_training_and_in_evaluation(recwarn):
    run("logger=tensorboard", model=Drawing)
    evaluate.main(["run", "--trust-code", "--split", "val"])
    assert list(Path().rglob("drawn")) == [Path("run/tensorboard/drawn")]
    assert not [each for each in recwarn if "one-batch check" in str(each.message)]


def test_wandb_log_works_and_the_check_leaves_no_run(recwarn):
    run("logger=wandb")
    (file,) = Path().rglob("*.wandb")
    assert b"first_layer_norm" in file.read_bytes()
    assert not [each for each in recwarn if "one-batch check" in str(each.message)]


def test_a_module_that_fails_only_the_check_trains_with_a_warning():
    with pytest.warns(UserWarning, match="one-batch check of metric=val/acc failed .*dirpath.* `logged_metrics`"):
        assert run(model=NeedingTheRealTrainer).steps == 16


# pytorch_lightning ----------------------------------------------------------------------------------------------------


class Standalone(boring_classes.BoringModel):
    def validation_step(self, batch, batch_idx):
        assert isinstance(self.logger, pl.loggers.CSVLogger)
        self.log("val/loss", self.step(batch), sync_dist=True)


@pytest.fixture
def standalone():
    write("model/mlp.yaml", f"_target_: {__name__}.Standalone")
    write("data/boring.yaml", f"_target_: {boring_classes.__name__}.BoringDataModule")
    return "data=boring", "metric=val/loss", "mode=min", "trainer.max_epochs=1", "logger=csv"


def test_a_module_of_pytorch_lightning_is_simulated_and_evaluated(standalone, capsys):
    record = run(*standalone)
    capsys.readouterr()
    evaluate.main(["run", "--trust-code", "--split", "val"])
    assert f"val/loss {record.value:.4g}" in capsys.readouterr().out
    with pytest.raises(ValueError, match=r"Standalone is of pytorch_lightning and Blobs is of lightning\.pytorch"):
        run()


@pytest.mark.processes
def test_a_module_of_pytorch_lightning_trains_on_processes(standalone):
    configs = [configured(*standalone, "trainer=ddp", f"strategy={name}", folder=name) for name in ("ddp", "lean")]
    run_trainers(2, train, {config.run.folder: OmegaConf.to_container(config) for config in configs})
    ddp, lean = Record.read("ddp"), Record.read("lean")
    assert (ddp.workers, ddp.steps) == (lean.workers, lean.steps) == (2, 32)
    assert 0 < lean.payload_mb < ddp.payload_mb


# Checkpoints ----------------------------------------------------------------------------------------------------------


class WithFraction(Classifier):
    def on_save_checkpoint(self, checkpoint):
        checkpoint["share"] = Fraction(1, 3)


def interrupt(*overrides, **options):
    def fail(module):
        if module.current_epoch:
            raise InterruptedError

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(L.LightningModule, "on_train_epoch_start", fail)
        with pytest.raises(InterruptedError):
            run(*overrides, **options)


@pytest.mark.parametrize("place", ["run/checkpoints", "null", "shared"])
def test_checkpoints_with_objects_as_hyperparameters_resume_and_evaluate_from_any_folder(place, capsys):
    expected = run(folder="whole").metrics["val/loss"]
    interrupt(f"callbacks.best.dirpath={place}")
    assert run(f"callbacks.best.dirpath={place}").metrics["val/loss"] == expected
    assert "Resuming from" in capsys.readouterr().out
    evaluate.main(["run", "--trust-code", "--split", "val"])
    assert f"val/loss {expected:.4g}" in capsys.readouterr().out
    assert Classifier.load_from_checkpoint("whole/checkpoints/last.ckpt", weights_only=False).hparams.optimizer


def test_a_checkpoint_that_another_run_has_overwritten_is_not_resumed(capsys):
    shared = ("callbacks.best.dirpath=shared", "+callbacks.best.enable_version_counter=false")
    interrupt(*shared)
    interrupt(*shared, "seed=2", folder="other")
    run(*shared)
    assert "Resuming from" not in capsys.readouterr().out


def test_other_objects_are_announced_at_the_first_save_and_load_only_if_trusted(capsys):
    advice = "entry 'share' contains Python objects. If you trust the file, add weights_only=false"
    with pytest.warns(UserWarning, match=advice):
        interrupt(model=WithFraction)
    with pytest.raises(ValueError, match=advice):
        run(model=WithFraction)
    run("weights_only=false", model=WithFraction)
    assert "Resuming from" in capsys.readouterr().out
    with pytest.raises(SystemExit, match=advice):
        evaluate.main(["run"])
    evaluate.main(["run", "--trust-code", "weights_only=false"])
    assert "test/acc" in capsys.readouterr().out


class CreatesFile:
    def __reduce__(self):
        return shutil.copy, (__file__, "created")


def test_loading_calls_nothing_that_the_hyperparameters_name():
    optimizer = torch.optim.Adam([weight := torch.ones(1, requires_grad=True)])
    weight.sum().backward()
    optimizer.step()
    torch.save({"global_step": 3, "hyper_parameters": {"a": CreatesFile(), "optimizer": optimizer}}, "a.ckpt")
    assert checkpoints.load(Path("a.ckpt")) == {"global_step": 3}
    assert not Path("created").exists()


# The world size of simulated workers ----------------------------------------------------------------------------------


class Sharding(Blobs):
    def train_dataloader(self, batch_size=8):
        sampler = DistributedSampler(self.samples, self.trainer.world_size, self.trainer.global_rank)
        return DataLoader(self.samples, batch_size, sampler=sampler)


class DividingAndSharding(Sharding):
    def train_dataloader(self):
        return super().train_dataloader(self.per_device)


@pytest.mark.parametrize("data", [Blobs, Sharding])
def test_simulated_workers_take_the_steps_of_as_many_processes(data):
    assert run("trainer.workers=4", data=data).steps == 2 * 256 // 32


def test_other_uses_of_the_world_size_are_refused():
    with pytest.raises(ValueError, match=r"divides its batch size by trainer\.world_size and reads its rank"):
        run(data=DividingAndSharding)
