"""Adds the slow state and the per-worker state to the checkpoint folders of transformers' Trainer."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any

from lightning_slowmo.checkpoints import checkpoint as checkpoints
from lightning_slowmo.checkpoints import mounts, worker_files
from lightning_slowmo.checkpoints.checkpoint_io import StreamingCheckpointIO
from lightning_slowmo.checkpoints.saving import gather_objects
from lightning_slowmo.checkpoints.worker_files import SUFFIX
from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.engine.migrations.files import with_earlier_suffix

FILE = f"slowmo{SUFFIX}"
"""Our file in each checkpoint's folder, with the shared state or the hook's settings."""

TRAINER_STATE = "trainer_state.json"
"""The file that transformers writes last, and without which it refuses to resume."""


def main_file(args: Any, state: Any) -> str:
    """Return the path of the shared state in this step's checkpoint, below this process's ``output_dir``."""
    return f"{args.output_dir}/checkpoint-{state.global_step}/{FILE}"


def file_to_resume(args: Any, state: Any, folder: Any) -> str:
    """Return the path of the shared state in the folder from which the Trainer resumes, by default this step's."""
    file = main_file(args, state)
    if isinstance(folder, str | PathLike):
        file = str(Path(folder, FILE))
    return file if Path(file).exists() else with_earlier_suffix(file)


def is_resumable(args: Any, state: Any) -> bool:
    """Return whether the Trainer can resume from the checkpoints that it saves, which then get our files."""
    return not (args.save_only_model or state.is_hyper_param_search)  # trials save to other folders


def save(engine: Engine, args: Any, state: Any) -> None:
    """Collective: write our files where the Trainer writes its own: on rank 0, or on each node's first rank."""
    own, shared, io = main_file(args, state), dict[str, Any](), StreamingCheckpointIO()
    files = gather_objects(engine.workers, own if args.should_save else None)
    file = worker_files.writable_place(next(filter(None, files[args.process_index :: -1])), io, Path(own).parent)
    write_main = partial(io.save_checkpoint, shared, own) if args.should_save else lambda: None
    checkpoints.save(engine, shared, file, args.process_index, io, write_main)


@contextmanager
def rotating(engine: Engine, args: Any) -> Iterator[None]:
    """Collective: remove the per-worker files of the folders that the Trainer removes in this context, on all nodes."""
    io, folder = StreamingCheckpointIO(), Path(args.output_dir)
    before = [*folder.glob(f"checkpoint-*/{FILE}")] if args.should_save else None
    yield
    removed = gather_objects(engine.workers, before and [file for file in before if not file.exists()])
    for file in next(each for each in removed[args.process_index :: -1] if each is not None):
        place = worker_files.writable_place(file, io, folder / file.parent.name)
        worker_files.remove(place, io, args.process_index, args.world_size)


def load(engine: Engine, saved: dict[str, Any], args: Any, file: str, optimizer: Any) -> None:
    """Collective: resume from the content of our file, unless an earlier run has left it in the folder."""
    shared = saved if checkpoints.KEY in saved and checkpoints.matches_weights(engine, saved) else {}
    checkpoints.load(engine, shared, args.process_index, file, StreamingCheckpointIO(), [optimizer])


@contextmanager
def keeping_previous(trainer: Any) -> Iterator[None]:
    """Collective: keep a folder that the Trainer overwrites in place as ``_previous-checkpoint-N`` in this context."""
    writes, folder = trainer.args.should_save, Path(main_file(trainer.args, trainer.state)).parent
    previous = folder.with_name(f"_previous-{folder.name}")  # the Trainer pushes no such name to the Hub
    if writes and (folder / TRAINER_STATE).exists():
        _copy_folder(folder, previous)
    trainer.accelerator.wait_for_everyone()
    if writes:
        (folder / TRAINER_STATE).unlink(missing_ok=True)
    yield
    trainer.accelerator.wait_for_everyone()
    if writes:
        shutil.rmtree(previous, ignore_errors=True)


def _copy_folder(source: Path, target: Path) -> None:
    (target / TRAINER_STATE).unlink(missing_ok=True)
    for file in sorted(filter(Path.is_file, source.rglob("*")), key=lambda file: file.name == TRAINER_STATE):
        copy = target / file.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        mounts.copy(file, copy)
