"""``slowmo-evaluate``: evaluates or exports the saved weights of a run, or the average of its last checkpoints."""

import json
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import lightning as L
import torch
from hydra.errors import HydraException
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from lightning_slowmo.commands import find_own_modules
from recipes.configuration.command_lines.evaluate import make_parser
from recipes.configuration.credentials import masked_words
from recipes.configuration.overrides import quote_paths
from recipes.configuration.tables import CONFIG_DIR
from recipes.evaluation.configuration import configuration
from recipes.evaluation.export import export, export_translation
from recipes.report import runs
from recipes.storage import checkpoints
from recipes.storage.data_files import Writes
from recipes.storage.weights import is_checkpoint, run_of, select_checkpoints
from recipes.training import job
from recipes.training.loggers import scratch_loggers
from recipes.training.packages import local_environment, package_of


def load_model(
    path: str | Path, *overrides: str, weights_only: bool = True, trust_code: bool = False
) -> L.LightningModule:
    """Return a trained LightningModule, on the CPU and in evaluation mode. No data are read.

    Args:
        path: a run's folder, whose newest checkpoint is used, a sweep's folder for its best run, or a checkpoint.
        overrides: as for ``slowmo-evaluate``. A checkpoint outside its run's folder needs ``"experiment=NAME"``.
        weights_only: False unpickles any object, which can run code.
        trust_code: whether to build any class that the run's configuration names, and not only the recipes' own.

    Raises:
        FileNotFoundError: if the path does not exist.
        ValueError: if there is no intact checkpoint, or its model is unknown or not trusted.
    """
    path = _chosen_run(Path(path).expanduser())
    checkpoint = checkpoints.average(select_checkpoints(path, 1, weights_only), weights_only)
    return _restored(configuration(path, quote_paths(overrides), trust_code), checkpoint)


def _chosen_run(path: Path) -> Path:
    """Return the folder of a sweep's best run, and any other path as it is.

    Raises:
        ValueError: if the runs cannot be ranked.
    """
    if not path.is_dir() or is_checkpoint(path) or run_of(path) or any(path.glob("*.ckpt")):
        return path
    found, remarks = runs.find([path])
    for remark in remarks:
        print(remark, file=sys.stderr)
    if not found:
        return path
    by_task: dict[tuple[str, str, str], list[runs.Run]] = {}
    for run in found:
        by_task.setdefault((run.record.data, run.record.metric, run.record.mode), []).append(run)
    best, *others = (max(each, key=lambda run: run.merit) for each in by_task.values())
    if others:
        choices = ", ".join(f"{run.folder} ({run.record.metric} on {run.record.data})" for run in (best, *others))
        raise ValueError(f"The runs in {path} have different data or metrics. Choose one of their best: {choices}.")
    folder, record = best.folder if path.is_absolute() else Path(os.path.relpath(best.folder)), best.record
    print(f"The best run in {path} is {folder}, with {record.metric} {record.value:.4g}.", flush=True)
    return folder


def _restored(config: DictConfig, checkpoint: dict[str, Any]) -> L.LightningModule:
    """Build a model and load its weights, with the hooks that ``load_from_checkpoint`` calls."""
    model = job._build_model(config)
    model.configure_model()
    model.on_load_checkpoint(checkpoint)
    model.load_state_dict(checkpoint["state_dict"], strict=model.strict_loading)
    return model.eval()


def _is_lone_translation(path: Path, checkpoint: dict[str, Any], overrides: Sequence[str]) -> bool:
    """Return whether a translation model must be built from its checkpoint, because nothing names a configuration."""
    return not overrides and {"dictionaries", "hyper_parameters"} <= checkpoint.keys() and run_of(path) is None


def _is_in_read_folder(file: Path, path: Path) -> bool:
    """Return whether a file lies in the run or the sweep that a path belongs to, as it is spelled or as it resolves."""
    top = run_of(path) or path.resolve()
    return any(each.resolve().is_relative_to(top) for each in file.absolute().parents)


def evaluate(config: DictConfig, weights: Path, split: str, weights_only: bool = True) -> dict[str, float]:
    """Return the metrics of a weights-only checkpoint on the ``"test"`` or ``"val"`` data."""
    job.silence_libraries()
    L.seed_everything(config.seed, workers=True, verbose=False)
    writes = Writes(config.data)  # so that a data module's own files do not count as edits of its data
    model, data = job.build(config)
    package = package_of(model)
    with writes, scratch_loggers(config, package) as logging:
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
        if new and os.path.lexists(new):
            parser.error(f"{flag} {new} exists already. Remove it, or choose another name.")
    if args.out and args.out.is_symlink() and _is_in_read_folder(args.out, args.path):
        parser.error(f"--out {args.out} is a link to {os.path.realpath(args.out)}. Remove it, or choose another name.")
    loading = [word for word in args.overrides if word.startswith("weights_only=")]  # never from the run's own files
    weights_only = OmegaConf.from_dotlist(loading).get("weights_only") is not False
    try:
        overrides = quote_paths(word for word in args.overrides if word not in loading)
        overrides += [f"{CONFIG_DIR}{args.config_dir}"] if args.config_dir else []
        if args.trust_code or args.config_dir or not weights_only or any("_target_" in word for word in overrides):
            find_own_modules()
        path = _chosen_run(args.path)
        paths = select_checkpoints(path, args.average, weights_only)
        checkpoint = checkpoints.average(paths, weights_only)
        if args.export and not (args.out or args.save) and _is_lone_translation(path, checkpoint, overrides):
            export_translation(checkpoint, args.export, args.trust_code)
            return
        config = configuration(path, overrides, args.trust_code)
        steps = checkpoint.get(checkpoints.AVERAGED, [checkpoint.get("global_step")])
        sources = f"average of steps {', '.join(map(str, steps))}" if len(steps) > 1 else f"step {steps[0]}"
        print(f"Evaluating {paths[-1] if len(paths) == 1 else paths[-1].parent} ({sources}).", flush=True)
        if args.export:
            export(_restored(config, checkpoint), config, checkpoint.get("global_step", 0), args.export)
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
            inputs = {"checkpoints": list(map(str, paths)), "steps": steps, "overrides": masked_words(args.overrides)}
            args.out.write_text(json.dumps({"metrics": metrics, **inputs}, indent=2) + "\n", encoding="utf-8")
    except (HydraException, OmegaConfBaseException, ValueError, ImportError, OSError, RuntimeError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
