"""Sends a file from rank 0 to the hosts that lack it, once per host, into a temporary folder.

Each process that needs the file makes a folder of its own, and tries to hard-link the file of an earlier rank into it.
Only one that cannot do so receives. So no name of a host has to tell who shares a disk, and a process may remove its
folder while others still read.
"""

import os
import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from datetime import timedelta
from io import BufferedIOBase
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Any

import torch
import torch.distributed as dist
from lightning_utilities.core.rank_zero import rank_zero_info
from tqdm import tqdm

from lightning_slowmo.communication.process_groups import new_group

type Gather = Callable[[Any], list[Any]]

PART_BYTES = 2**24
"""The bytes after which all ranks meet. So a timeout applies to one part, and a full disk ends all ranks at once."""

BAR_DELAY = 2.0
"""The seconds after which a transfer shows a progress bar."""


class Transfer:
    """One process's part in sending rank 0's file. Its copy lasts until the stack is closed."""

    def __init__(self, source: Path, gather: Gather, stack: ExitStack[Any]) -> None:
        self._source = source
        self._gather = gather
        self._stack = stack
        self._rank = dist.get_rank()
        self._file: BufferedIOBase  # the source, on rank 0
        self._copy: Path  # on the ranks that need one

    def run(self, ranks: Sequence[int], timeout: timedelta) -> Path | None:
        """Collective: return a copy on these ranks, and None on the others. An OSError is raised on all ranks."""
        size = self._together(self._open_source, [0])[0]
        folders = self._together(self._make_folder, ranks)
        earlier = [folders[rank] for rank in ranks if rank < self._rank]
        is_linked = self._together(self._link, ranks, earlier)
        self._together(self._detach, ranks if sys.platform == "linux" else [])
        receivers = [rank for rank in ranks if not is_linked[rank]]
        hosts = "1 host that lacks" if len(receivers) == 1 else f"{len(receivers)} hosts that lack"
        rank_zero_info(f"Sending the checkpoint {self._source} ({size / 1e6:.1f} MB) to {hosts} it.")
        self._send(size, receivers, timeout)
        return self._copy if self._rank in ranks else None

    def _open_source(self) -> int:
        self._file = self._stack.enter_context(self._source.open("rb"))
        return os.fstat(self._file.fileno()).st_size

    def _make_folder(self) -> str:
        folder = Path(self._stack.enter_context(TemporaryDirectory(prefix="slowmo-", ignore_cleanup_errors=True)))
        self._copy = folder / self._source.name  # a plugin may go by the suffix
        self._copy.touch()
        return folder.name

    def _link(self, folders: Sequence[str]) -> bool:
        """Share the file in the first of these folders that is on this disk; return whether there is one."""
        for folder in folders:
            with suppress(OSError):
                link = self._copy.with_name(f"{self._copy.name}.link")
                link.hardlink_to(Path(gettempdir(), folder, self._copy.name))
                link.replace(self._copy)
                return True
        return False

    def _detach(self) -> None:
        """Replace the empty copy by a link to its open file, whose space is freed even if the process is killed."""
        file = self._stack.enter_context(self._copy.open("rb"))
        self._copy.unlink()
        self._copy.symlink_to(Path("/proc/self/fd").resolve() / str(file.fileno()))

    def _send(self, size: int, receivers: Sequence[int], timeout: timedelta) -> None:
        """Collective: broadcast the file over gloo, part by part."""
        members = [0, *receivers]
        is_member = self._rank in members
        group = new_group("gloo", timeout, members)
        if is_member:
            self._stack.callback(dist.destroy_process_group, group)
        buffer = torch.empty(PART_BYTES if is_member else 0, dtype=torch.uint8, device="cpu")
        with tqdm(
            desc=self._source.name, total=size, unit="B", unit_scale=True, delay=BAR_DELAY, disable=not is_member
        ) as bar:
            for start in range(0, size, PART_BYTES):
                part = buffer[: size - start]
                self._together(self._read, [0], part)
                if is_member:
                    dist.broadcast(part, 0, group)
                self._together(self._write, receivers, part)
                bar.update(len(part))

    def _read(self, part: torch.Tensor) -> None:
        if self._file.readinto(part.numpy().data) != len(part):
            raise OSError("it has changed meanwhile")

    def _write(self, part: torch.Tensor) -> None:
        with self._copy.open("ab") as file:
            file.write(part.numpy().data)

    def _together(self, step: Callable[..., Any], ranks: Sequence[int], *arguments: Any) -> list[Any]:
        """Collective: run a step on some ranks, and return each rank's result, or raise the first error on all."""
        try:
            own = step(*arguments) if self._rank in ranks else None
        except OSError as error:
            fix = "Copy it there, or set TMPDIR there to a disk with room for it." if self._rank else "Try again."
            action = "store" if self._rank else "read"
            problem = f"rank {self._rank} on {socket.gethostname()} cannot {action} it ({error})"
            own = OSError(f"The checkpoint {self._source} cannot be sent to the other hosts: {problem}. {fix}")
        outcomes = self._gather(own)
        if errors := [outcome for outcome in outcomes if isinstance(outcome, OSError)]:
            raise errors[0]
        return outcomes
