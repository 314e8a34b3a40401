"""Records, W&B files and printed commands of runs."""

import shlex
import struct
import zlib

from wandb.proto.wandb_internal_pb2 import Record as WandbRecord

from lightning_slowmo import SlowMo
from recipes.report.runs import read_history
from recipes.reproduce.__main__ import main
from recipes.storage.record import Record


def logged_rates(folder):
    """Return the learning rate that a run has logged, by step."""
    return {step: row["train/lr"] for step, row in sorted(read_history(folder).items()) if "train/lr" in row}


def record(**changed):
    values = {
        "experiment": "digits/slowmo",
        "label": "slowmo",
        "algorithm": repr(SlowMo()),
        "data": "digits",
        "model": "mlp",
        "overrides": ["trainer=simulated"],
        "seed": 1,
        "metric": "val/accuracy",
        "mode": "max",
        "value": 1.0,
        "steps": 10,
        "epochs": 1,
        "workers": 4,
        "seconds": 1.0,
        "ms_per_step": 40.0,
        "mb_sent": 1.0,
        "parameters": 10**6,
    }
    return Record(**(values | changed))


def read_wandb(path):
    """The records of a W&B file: a LevelDB log of wandb's own protobuf messages; wandb reads it in Go alone."""
    content = path.read_bytes()
    assert content[:4] == b":W&B"
    place, size, message = 7, 32768, b""
    while place < len(content):
        if size - place % size < 7:  # no header fits into the rest of this block
            place += size - place % size
            continue
        checksum, length, kind = struct.unpack("<IHB", content[place : place + 7])
        if not kind:
            break
        piece = content[place + 7 : place + 7 + length]
        assert zlib.crc32(bytes([kind]) + piece) == checksum
        message += piece
        place += 7 + length
        if kind in (1, 4):  # whole, or the last piece
            record = WandbRecord()
            record.ParseFromString(message)
            yield record
            message = b""


def commands(capsys, *arguments):
    main([*arguments, "--dry-run"])
    return [shlex.split(line) for line in capsys.readouterr().out.splitlines() if not line.startswith("#")]


def files_with(text, folder):
    """Return the files below a folder that contain a text."""
    return [path for path in folder.rglob("*") if path.is_file() and text.encode() in path.read_bytes()]
