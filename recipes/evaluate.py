"""``slowmo-evaluate``: evaluates or exports the saved weights of a run, or the average of its last checkpoints."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import lightning as L
import torch
from hydra import compose, initialize
from hydra.core.config_store import ConfigStore
from hydra.errors import HydraException
from omegaconf import DictConfig, OmegaConf

from recipes.configuration._command_lines.evaluate import make_parser
from recipes.configuration._hydra_versions import REPLACE, VERSION_BASE
from recipes.configuration.config import check, instantiated
from recipes.configuration.overrides import quote_paths
from recipes.configuration.simulated import resolved
from recipes.configuration.tables import _without_running_hydra
from recipes.launching.jobs import Job, composed
from recipes.storage import checkpoints
from recipes.storage.cache import atomic_folder
from recipes.storage.run_folder import CHECKPOINTS, saved_config, saved_elsewhere
from recipes.training import job
from recipes.training.loggers import scratch_loggers
from recipes.training.packages import local_environment, package_of

GROUPS = ("data", "model", "optimizer", "schedule")
"""Config groups that an evaluation builds. The modules take an optimizer and a schedule, but do not use them here."""

_IN_TORCHVISION = {"recipes.images.networks.imagenet_resnet50": "torchvision.models.resnet50"}
"""The recipes' networks that differ from one of torchvision's only in their first weights."""


def select_checkpoints(path: Path, last: int, weights_only: bool = True) -> list[Path]:
    """Return the checkpoints to evaluate, oldest first.

    Args:
        path: a run's folder, its ``checkpoints`` folder, or one checkpoint.
        last: number of checkpoints, counted back from the newest one or from the one that ``path`` names. Files of
            the same step count once, and saved averages do not count.
        weights_only: as for :func:`recipes.storage.checkpoints.load`.

    Raises:
        FileNotFoundError: if the path does not exist.
        ValueError: if there are too few checkpoints, or one is damaged.
    """
    if not path.exists():
        raise FileNotFoundError(f"{path} does not exist.")
    named = path.is_file() or path.suffix == ".ckpt"  # a sharded checkpoint is a directory
    if named and last == 1:
        return [path]
    folder = path.parent if named else path / CHECKPOINTS if (path / CHECKPOINTS).is_dir() else path
    by_step = {}
    for file in [*sorted(folder.glob("*.ckpt")), *([path] if named else saved_elsewhere(path, weights_only))]:
        checkpoint = checkpoints.load(file, tensors=False, weights_only=weights_only)
        if "global_step" in checkpoint and checkpoints.AVERAGED not in checkpoint:
            by_step[checkpoint["global_step"]] = file
    found = [by_step[step] for step in sorted(by_step)]
    if named and path in found:
        found = found[: found.index(path) + 1]
    if not found:
        raise ValueError(f"{folder} has no checkpoints. Train with callbacks=weights, checkpoint or average.")
    if len(found) < last:
        raise ValueError(
            f"--average {last} needs {last} checkpoints of different steps, but {folder} has {len(found)}. Train with "
            f"callbacks=average callbacks.epochs.save_top_k={last}, or average fewer."
        )
    return found[-last:]


def configuration(checkpoint: Path, overrides: Sequence[str]) -> DictConfig:
    """Return the configuration of a checkpoint's run, reduced to what evaluation uses and with overrides applied.

    Raises:
        ValueError: if no configuration is found and the overrides name none, or an override has the wrong type.
        hydra.errors.HydraException: if an override names an unknown key.
    """
    choices = [each for each in overrides if each.partition("=")[0] in ("experiment", *GROUPS)]
    chosen = {each.partition("=")[0] for each in choices}
    config: Any = _run_config(checkpoint)
    if "experiment" in chosen or (config is None and "model" in chosen):
        config = _composed(choices)
    elif config is None:
        raise ValueError(
            f"{checkpoint} is not inside a run's folder, so its model is unknown. Add the experiment=NAME (or "
            "model=NAME data=NAME) and the overrides that it was trained with."
        )
    elif choices:
        replacement = _composed([*choices, f"seed={config['seed']}"])
        config |= {group: replacement[group] for group in chosen}
    trainer = {"accelerator": "auto", "precision": config["trainer"].get("precision"), "enable_progress_bar": True}
    trainer |= {"limit_val_batches": None, "limit_test_batches": None}
    trainer["inference_mode"] = config["trainer"].get("inference_mode", True)
    node = {group: config[group] for group in GROUPS} | {
        "seed": config["seed"],
        "trainer": trainer,
        "logger": config.get("logger"),
    }
    ConfigStore.instance().store("evaluated_run", node, **REPLACE)
    with _without_running_hydra(), initialize(config_path=None, **VERSION_BASE):
        result = compose("evaluated_run", [each for each in overrides if each not in choices])
    check(result, GROUPS)
    return result


def _run_config(checkpoint: Path) -> dict[str, Any] | None:
    """Return the configuration of a run's folder, or of the nearest one above a checkpoint."""
    for folder in (checkpoint.resolve(), *checkpoint.resolve().parents)[:7]:
        if config := saved_config(folder):
            return config
        if (path := folder / ".hydra" / "config.yaml").is_file():  # a run before 0.6 with logger=none
            unresolved: Any = OmegaConf.load(path)
            unresolved.run = {"folder": str(folder)}
            return OmegaConf.to_container(resolved(unresolved))  # type: ignore[return-value]
    return None


def _composed(overrides: Sequence[str]) -> Any:
    return OmegaConf.to_container(resolved(composed(Job("", Path(), tuple(overrides)))))


def load_model(path: str | Path, *overrides: str, weights_only: bool = True) -> L.LightningModule:
    """Return a trained LightningModule, on the CPU and in evaluation mode. No data are read.

    The run's configuration names the classes to build, so open only runs that you trust.

    Args:
        path: a run's folder, whose newest checkpoint is used, or a checkpoint.
        overrides: as for ``slowmo-evaluate``. A checkpoint outside its run's folder needs ``"experiment=NAME"``.
        weights_only: False unpickles any object, which can run code.

    Raises:
        FileNotFoundError: if the path does not exist.
        ValueError: if there is no intact checkpoint, or its model is unknown.
    """
    path = Path(path).expanduser()
    checkpoint = checkpoints.average(select_checkpoints(path, 1, weights_only), weights_only)
    return _restored(configuration(path, quote_paths(overrides)), checkpoint)


def _restored(config: DictConfig, checkpoint: dict[str, Any]) -> L.LightningModule:
    """Build a model and load its weights, with the hooks that ``load_from_checkpoint`` calls."""
    model = job._build_model(config)
    model.configure_model()
    model.on_load_checkpoint(checkpoint)
    model.load_state_dict(checkpoint["state_dict"], strict=model.strict_loading)
    return model.eval()


def _is_lone_translation(path: Path, checkpoint: dict[str, Any], overrides: Sequence[str]) -> bool:
    """Return whether a translation model must be built from its checkpoint, because nothing names a configuration."""
    return not overrides and {"dictionaries", "hyper_parameters"} <= checkpoint.keys() and _run_config(path) is None


def _export(config: DictConfig | None, checkpoint: dict[str, Any], folder: Path) -> None:
    """Write a translation model in fairseq's format, and any other as the state dict of its network.

    Args:
        config: the run's configuration; None for a translation model that its checkpoint describes.
        checkpoint: the weights.
        folder: the new folder.

    Raises:
        ValueError: if the module has weights outside its ``network``.
    """
    model: Any
    if config is None:
        from recipes.translation._export import restored

        model = restored(checkpoint)
    else:
        model = _restored(config, checkpoint)
    if not all(name.startswith("network.") for name in model.state_dict()):
        raise ValueError(
            f"--export needs a module with all its weights in self.network, and {type(model).__name__} has others. "
            "Use --save, which writes a Lightning checkpoint."
        )
    translation = sys.modules.get("recipes.translation")  # importing it needs fairseq
    with atomic_folder(folder, _is_cache=False) as made:
        if translation and isinstance(model, translation.Translation):
            from recipes.translation._export import export

            data = None if config is None else instantiated(config.data)
            export(model, data, made, folder.resolve(), checkpoint.get("global_step", 0))
            content = "fairseq's checkpoint, with " + ", ".join(sorted({*os.listdir(made)} - {"model.pt"}))
        else:
            assert config is not None
            torch.save(model.network.state_dict(), made / "model.pt")
            built_by = OmegaConf.select(config.model, "network._target_", default=type(model.network).__name__)
            content = f"the state dict of {_IN_TORCHVISION.get(built_by, built_by)}"
    print(f"Exported {folder / 'model.pt'}: {content}.", flush=True)


def evaluate(config: DictConfig, weights: Path, split: str, weights_only: bool = True) -> dict[str, float]:
    """Return the metrics of a weights-only checkpoint on the ``"test"`` or ``"val"`` data."""
    job.silence_libraries()
    L.seed_everything(config.seed, workers=True, verbose=False)
    model, data = job.build(config)
    package = package_of(model)
    with scratch_loggers(config, package) as logging:
        trainer = package.Trainer(
            **config.trainer,
            **logging,
            devices=1,
            enable_checkpointing=False,
            use_distributed_sampler=False,
            plugins=[local_environment(package)],  # one process, even in a SLURM allocation
        )
        run = trainer.test if split == "test" else trainer.validate
        run(model, datamodule=data, ckpt_path=weights, verbose=False, weights_only=weights_only)
    return {name: float(value) for name, value in sorted(trainer.callback_metrics.items())}


def main(arguments: Sequence[str] | None = None) -> None:
    """Evaluate, and print one line per metric.

    Args:
        arguments: command-line arguments.

    Raises:
        SystemExit: if the checkpoints, the configuration or the data cannot be used.
    """
    parser = make_parser()
    args = parser.parse_intermixed_args(arguments)
    if args.average < 1:
        parser.error(f"--average must be at least 1, got {args.average}.")
    for flag, new in (("--save", args.save), ("--export", args.export)):
        if new and new.exists():
            parser.error(f"{flag} {new} exists already. Remove it, or choose another name.")
    loading = [word for word in args.overrides if word.startswith("weights_only=")]  # never from the run's own files
    weights_only = OmegaConf.from_dotlist(loading).get("weights_only") is not False
    try:
        paths = select_checkpoints(args.path, args.average, weights_only)
        overrides = quote_paths(word for word in args.overrides if word not in loading)
        checkpoint = checkpoints.average(paths, weights_only)
        if args.export and not (args.out or args.save) and _is_lone_translation(args.path, checkpoint, overrides):
            _export(None, checkpoint, args.export)
            return
        config = configuration(args.path, overrides)
        steps = checkpoint.get(checkpoints.AVERAGED, [checkpoint.get("global_step")])
        sources = f"average of steps {', '.join(map(str, steps))}" if len(steps) > 1 else f"step {steps[0]}"
        print(f"Evaluating {paths[-1] if len(paths) == 1 else paths[-1].parent} ({sources}).", flush=True)
        if args.export:
            _export(config, checkpoint, args.export)
        for file in filter(None, (args.save, args.out)):
            file.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory() as scratch:
            weights = args.save or Path(scratch, "weights.ckpt")
            torch.save(checkpoint, weights)
            try:
                metrics = evaluate(config, weights, args.split, weights_only)
            except FileNotFoundError as error:
                if args.out or not args.export:
                    raise
                print(f"The export is complete, but was not evaluated: {error}")
                return
        for name, value in metrics.items():
            print(f"{name} {value:.4g}")
        if args.out:
            inputs = {"checkpoints": list(map(str, paths)), "steps": steps, "overrides": args.overrides}
            args.out.write_text(json.dumps({"metrics": metrics, **inputs}, indent=2) + "\n", encoding="utf-8")
    except (HydraException, ValueError, ImportError, OSError, RuntimeError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
