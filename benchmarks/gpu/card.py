"""The options that all parts have, and their rows, which name the card and the versions."""

import argparse
import platform
from collections.abc import Mapping
from functools import cache
from importlib.metadata import version
from threading import Lock
from typing import Any

import torch

from benchmarks.result_rows import Row, add_out_argument, append_row

_writing = Lock()


def make_parser(part: str, description: str | None) -> argparse.ArgumentParser:
    """Return a part's parser, with ``--device`` and ``--out``."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", type=available_device, default="cuda", help="cuda, or cpu to try this program")
    add_out_argument(parser, f"gpu_{part}")
    return parser


def available_device(name: str) -> torch.device:
    """Return the CPU or the first GPU; for use as an argument's ``type``."""
    if name not in ("cuda", "cpu"):
        raise argparse.ArgumentTypeError(f"choose cuda or cpu, not {name!r}.")
    if name == "cuda" and not torch.cuda.is_available():
        raise argparse.ArgumentTypeError("torch finds no GPU. Pass --device cpu to try this program without one.")
    return torch.device("cuda", 0) if name == "cuda" else torch.device("cpu")


def store(given: argparse.Namespace, values: Mapping[str, Any]) -> Row:
    """Append a row to the file of ``--out``. Any thread may call this."""
    with _writing:
        return append_row(given.out, {**values, **card_and_versions(given.device)})


@cache
def card_and_versions(device: torch.device) -> Row:
    """Return what a row needs beside the usual provenance. On the CPU, the card's columns are null."""
    versions = {"python": platform.python_version(), "lightning": version("lightning")}
    if device.type == "cpu":
        return dict.fromkeys(["card", "cuda", "nccl", "triton"]) | versions
    return {
        "card": torch.cuda.get_device_name(device),
        "cuda": torch.version.cuda,
        "nccl": ".".join(map(str, torch.cuda.nccl.version())),
        "triton": version("triton"),
        **versions,
    }
