"""The order of a save, in which a kill at any moment leaves the old or the new checkpoint whole.

1. Each rank writes its per-worker file under a name that no file has yet.
2. Once all ranks have done so, the main file or folder is replaced atomically. This step commits the save.
3. Once all ranks know of that, each removes the per-worker files of the old checkpoint.

A resume takes the per-worker files that contain the main file's name, so the surplus files of a kill do no harm.
If a rank cannot write its file, the main file is still replaced, as under DDP, and resumes from the averaged model.
On a full disk the main file comes first: the new per-worker files give way to it, and then those of earlier saves.

Patches the executor of an asynchronous plugin while the main file is passed to it, so that its write waits for step 1.
"""

import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch.distributed as dist
from lightning_utilities.core.rank_zero import rank_zero_warn
from torch import Tensor
from torch.distributed.checkpoint import CheckpointException
from torch.utils._pytree import tree_map_only

from lightning_slowmo.checkpoints import worker_files
from lightning_slowmo.checkpoints.checkpoint_io import after_pending_writes, inner_plugin, writes_async
from lightning_slowmo.checkpoints.room import make_room, tells_of_full_disk
from lightning_slowmo.communication.process_groups import new_group
from lightning_slowmo.communication.workers import Workers
from lightning_slowmo.runtime.packed_state import copied

_background_groups: WeakKeyDictionary[Workers, Any] = WeakKeyDictionary()
"""The process groups of the threads that write asynchronously, since training goes on in the other groups."""


def gather_objects(workers: Workers, local: Any) -> list[Any]:
    """Collective: return each rank's object. After ``fit`` the control group is closed, so the default one is used."""
    if workers.control is not None or not dist.is_initialized():
        return workers.gather_objects(local)
    return gather_in(None, local)


def gather_in(group: Any, local: Any) -> list[Any]:
    """Collective: return the object of each rank of a process group; None is the default one."""
    objects = [local] * dist.get_world_size(group)
    dist.all_gather_object(objects, local, group)
    return objects


class _Attempt(NamedTuple):
    """The outcome of writing the main file: this rank's error, and the texts of all ranks' errors."""

    error: BaseException | None
    problems: list[str]

    @property
    def lacks_room(self) -> bool:
        return any(map(tells_of_full_disk, self.problems))


class Save:
    """One save of a checkpoint with its per-worker files. Creating it is a collective.

    Args:
        workers: the workers that save together.
        path: path of the main file to which this process's per-worker files belong.
        io: Lightning's checkpoint I/O plugin. With an asynchronous one, all three steps run in its thread.
        rank: global rank of this process.
        earlier: the checkpoints whose per-worker files may give way, as :func:`make_room` takes them.
    """

    def __init__(self, workers: Workers, path: Any, io: Any, rank: int, earlier: Mapping[Path, str] = {}) -> None:
        self._path, self._io, self._rank, self._processes = str(path), io, rank, workers.processes
        self._earlier = earlier
        self._written: list[str] = []
        self._problem = ""
        self._gather: Callable[[Any], list[Any]] = partial(gather_objects, workers)
        if self._processes == 1:
            self._gather = lambda local: [local]
        elif writes_async(io):
            if workers not in _background_groups:
                _background_groups[workers] = new_group("gloo", workers.timeout)
            self._gather = partial(gather_in, _background_groups[workers])
        if writes_async(io):
            io._ensure_setup()
            after_pending_writes(io, partial(self._gather, None))  # no rank still removes the folder of the new files

    def add(self, rank: int | str, state: Mapping[str, Any]) -> None:
        """Write a per-worker file, of which a process with simulated workers has several."""
        if writes_async(self._io):
            state = tree_map_only(Tensor, lambda t: copied(t, "cpu"), state)
        after_pending_writes(self._io, partial(self._write, rank, state))

    def commit(self, write_main: Callable[[], None]) -> None:
        """Collective: call the function that writes the main file, and remove the previous per-worker files.

        On a full disk, the function is called again after room has been made.

        Raises:
            OSError: on all ranks, if the main file cannot be written; with an asynchronous plugin, at its next save.
        """
        if not writes_async(self._io):
            self._commit(write_main)
            return
        io, executor, writes = self._io, self._io._executor, list[Callable[[], None]]()
        io._executor = SimpleNamespace(submit=lambda *call, **options: writes.append(partial(*call, **options)))
        try:
            write_main()
        finally:
            io._executor = executor
            executor.submit(self._commit_in_background, writes)

    def _write(self, rank: int | str, state: Mapping[str, Any]) -> None:
        io, file = inner_plugin(self._io), worker_files.unused_file(self._path, rank)
        self._written.append(file)
        try:
            io.save_checkpoint(state, file)
        except Exception as error:  # a plugin's storage has its own exceptions, and all ranks must learn of them
            self._problem = f"The per-worker state cannot be written to {file} on {socket.gethostname()} ({error})."

    def _commit(self, write_main: Callable[[], None]) -> None:
        if problem := self._first(self._problem):
            self._remove_new_files()
            rank_zero_warn(
                f"{problem} The checkpoint will resume from the averaged model. Free space there, give that machine a "
                "writable default_root_dir, or pass save_worker_state=False."
            )
        attempt = self._attempt(write_main)
        if attempt.lacks_room and self._written and not problem:
            self._remove_new_files()
            self._warn_of_room([self._path])
            attempt = self._attempt(write_main)
        if attempt.lacks_room and (losers := self._first(self._rank == 0 and make_room(self._path, self._earlier))):
            self._warn_of_room(losers)
            attempt = self._attempt(write_main)
        if attempt.error:
            raise attempt.error
        if attempt.problems:
            raise OSError(f"Another rank cannot write the checkpoint {self._path}: {attempt.problems[0]}")
        worker_files.remove(self._path, self._io, self._rank, self._processes, keep=self._written)

    def _attempt(self, write_main: Callable[[], None]) -> _Attempt:
        """Collective: return once the main file is in place, or has failed."""
        error = None
        try:
            write_main()
        except (Exception, CheckpointException) as caught:
            error = caught
        return _Attempt(error, [*filter(None, self._gather(repr(error) if error else ""))])

    def _remove_new_files(self) -> None:
        """Collective: return once no rank has a per-worker file of this save."""
        for file in self._written:
            with suppress(Exception):
                self._io.remove_checkpoint(file)  # a partial file would keep the disk full
        self._gather(None)

    def _warn_of_room(self, checkpoints: Sequence[Any]) -> None:
        rank_zero_warn(
            f"The disk is too full for {self._path}, so the per-worker files of {', '.join(map(str, checkpoints))} "
            "give way. Without them, a resume starts from the averaged model. Free space, or pass "
            "save_worker_state=False."
        )

    def _commit_in_background(self, writes: list[Callable[[], None]]) -> None:
        """Commit with the plugin's own writes, which store their errors instead of raising them."""

        def write_main() -> None:
            earlier = self._io._error
            for write in writes:
                write()
            if (error := self._io._error) is not earlier:
                self._io._error = earlier  # another attempt may succeed
                raise error

        try:
            self._commit(write_main)
        except Exception as error:
            self._io._error = error

    def _first(self, local: Any) -> Any:
        """Collective: return the first value that is true on any rank; None if there is none."""
        return next(filter(None, self._gather(local)), None)
