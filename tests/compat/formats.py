"""Describes the format of a checkpoint, so that two versions' files can be compared."""

import json
import re

import torch

from tests.compat.resumes import STEPS

OF_THE_RUN = "version", "started_with", "name", "tracked"
"""The entries with a version's number, a checkpoint's name and its paths, which differ within one format."""

LEFT_OUT = rf"/went\.json$|/checkpoint-{STEPS}/|\.bin$|/rng_state"
"""Matches the result of the run, and the files that are deleted before a version's checkpoints are frozen."""


def format_of(folder):
    """Open every file of a checkpoint of ``resumes.py``, and return their names with :func:`outline` of each."""
    files = [file for file in folder.rglob("*") if file.is_file() and not re.search(LEFT_OUT, str(file))]
    return {file.relative_to(folder): outline(content_of(file)) for file in files}


def content_of(file):
    if file.suffix == ".json":
        return json.loads(file.read_text())
    if file.suffix == ".safetensors":
        from safetensors.torch import load_file

        return load_file(file)
    return torch.load(file, weights_only=True)


def outline(content):
    """Return a file's content without the values of its tensors, floats and checksums. Counters and flags stay."""
    match content:
        case dict():
            return {key: type(value) if key in OF_THE_RUN else outline(value) for key, value in content.items()}
        case list() | tuple():
            return [*map(outline, content)]
        case torch.Tensor():
            return content.dtype, content.shape
        case float():
            return float
        case str() if content.startswith("torch."):  # a dtype, and a checksum
            return content.split()[0]
    return content
