"""``SlowMoCallback`` logs its syncs through the Trainer, and closes with the bytes beside DDP's."""

import logging
from functools import cache
from logging.handlers import BufferingHandler
from tempfile import TemporaryDirectory

import pytest

from lightning_slowmo import SlowMoCallback
from lightning_slowmo.strategies.fit.sync_log import describe_volume
from tests.harness import run_trainers
from tests.strategies.hugging_face_fits import Network, needs_transformers, trainer_of

pytestmark = [pytest.mark.processes, needs_transformers]

STEPS, SETTINGS = 7, {"slowmo": {"sync_every": 3}, "quantized": {}, "quantized_2bit": {}}


def train(folder, name, log_syncs):
    import transformers

    class Logger(transformers.TrainerCallback):
        def on_log(self, args, state, control, logs, **_):
            entries.append((state.global_step, dict(logs)))

    entries, lines = [], BufferingHandler(100)
    logging.disable(logging.NOTSET)
    logging.getLogger("lightning.pytorch").addHandler(lines)
    logging.getLogger("lightning.pytorch").setLevel(logging.INFO)
    callback = SlowMoCallback(name, log_syncs=log_syncs, **SETTINGS[name])
    trainer = trainer_of(Network(), folder, Logger(), callback, max_steps=STEPS, logging_steps=2)
    returned = trainer.train().metrics
    closing = [record.getMessage() for record in lines.buffer if "DDP would have sent" in record.getMessage()]
    return {"entries": entries, "closing": closing, "returned": returned, "report": callback.report}


def train_all(rank, folder):
    return {(name, logs): train(folder, name, logs) for name in SETTINGS for logs in (True, False)}


@cache
def ranks():
    with TemporaryDirectory() as folder:
        return run_trainers(2, train_all, folder)


@pytest.mark.parametrize(("name", "counts"), [("slowmo", {4: 1, 6: 2, 7: 2}), ("quantized", {2: 2, 4: 4, 6: 6, 7: 7})])
def test_the_loggers_get_the_syncs_since_the_last_entry(name, counts):
    found = ranks()[0][name, True]
    entries = {step: logs for step, logs in found["entries"] if "sync/count" in logs}
    assert {step: logs["sync/count"] for step, logs in entries.items()} == counts
    assert sum(logs["sync/payload_bytes"] for logs in entries.values()) == found["report"].payload_bytes
    assert sum(logs["sync/bytes_sent"] for logs in entries.values()) == pytest.approx(found["report"].bytes_sent, 0.05)


def test_two_bits_send_a_tile_and_the_bias():
    assert ranks()[0]["quantized_2bit", True]["report"].bytes_sent == STEPS * 2 * (64 * 64 * 2.375 / 8 + 32 * 4)


@pytest.mark.parametrize("name", SETTINGS)
def test_the_first_rank_closes_with_the_bytes_beside_ddps(name):
    first, second = (rank[name, True] for rank in ranks())
    (line,) = first["closing"]
    assert describe_volume(first["report"].bytes_sent, STEPS * 4 * 65 * 64) in line
    assert not second["closing"]


@pytest.mark.parametrize("name", SETTINGS)
def test_log_syncs_turns_both_off_and_the_trainers_own_entries_stay(name):
    loud, quiet = (ranks()[0][name, logs] for logs in (True, False))
    own = [(step, [key for key in logs if not key.startswith("sync/")]) for step, logs in loud["entries"]]
    assert [(step, [*logs]) for step, logs in quiet["entries"]] == own
    assert loud["returned"].keys() == quiet["returned"].keys()
    assert not quiet["closing"]
