"""What ``SlowMoCallback`` tells the user about its syncs: metrics in the Trainer's logs, and a closing line."""

import logging
import time
from collections.abc import Callable
from functools import wraps
from typing import Any

from torch.nn import Module
from tqdm import tqdm

from lightning_slowmo.communication.byte_counts import all_reduce_bytes
from lightning_slowmo.engine.engine import Engine
from lightning_slowmo.runtime.report import SyncReport
from lightning_slowmo.strategies.adapters.quantized_loop import HookedSteps
from lightning_slowmo.strategies.fit.sync_log import (
    describe_syncs,
    describe_volume,
    gradient_bytes,
    hook_metrics,
    sync_metrics,
)


class TrainerLog:
    """Logs the syncs of one call of ``train()``, as this process's worker sees them."""

    def __init__(self, source: Engine | HookedSteps, model: Module, state: Any) -> None:
        self._source, self._model, self._state = source, model, state
        self._logged = source.total if isinstance(source, Engine) else source.report
        self._workers = source.workers.size if isinstance(source, Engine) else source.workers
        self._first_step, self._started = state.global_step, time.perf_counter()

    def adding_metrics(self, log: Callable[..., None]) -> Callable[..., None]:
        """Wrap the Trainer's ``log``, so that its entries of the training loss get the syncs' metrics."""

        @wraps(log)
        def wrapper(logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
            ours = self._news(final="train_runtime" in logs) if logs.keys() & {"loss", "train_runtime"} else {}
            merged = logs | ours
            log(merged, *args, **kwargs)
            logs.clear()  # train() returns this dictionary, as the Trainer and its callbacks have changed it
            logs.update({name: value for name, value in merged.items() if name not in ours})

        return wrapper

    def _news(self, final: bool) -> dict[str, float]:
        """Return the sums since the last entry, if there has been a sync."""
        source, logged = self._source, self._logged
        if final and isinstance(source, Engine):
            source._count_traffic()  # of the final average
        total: SyncReport = source.total if isinstance(source, Engine) else source.report
        if not (total.count > logged.count or (final and total != logged)):
            return {}
        self._logged = total
        return sync_metrics(source, logged) if isinstance(source, Engine) else hook_metrics(total, logged)

    def log_summary(self) -> None:
        """Log the communication volume of the run, beside DDP's."""
        source, steps = self._source, self._state.global_step - self._first_step
        if self._workers == 1 or not steps or not self._state.is_world_process_zero:
            return
        of_ddp = steps * all_reduce_bytes(gradient_bytes(self._model), self._workers)
        if isinstance(source, Engine):
            summary = describe_syncs(source, of_ddp, time.perf_counter() - self._started)
        else:
            report = source.report
            summary = f"{report.count} quantized all-reduces, {describe_volume(report.bytes_sent, of_ddp)}"
        with tqdm.external_write_mode():  # the Trainer's progress bar is still open
            logging.getLogger("lightning.pytorch").info(summary)
