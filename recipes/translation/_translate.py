"""Translates the lines of the standard input with a model that ``slowmo-evaluate --export`` has written.

    echo "A dog runs on the beach." | slowmo-translate exported

The beam and the length penalty are those of the model's run. An export with bpecodes takes and gives plain text, and
any other takes and gives text in the encoding of its training data.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

import torch

import recipes.translation.quiet_fairseq  # noqa: F401  # isort: skip
from fairseq import hub_utils


def translate(folder: Path, lines: Sequence[str]) -> list[str]:
    """Return the translation of each line by an exported model, on a GPU if there is one. Blank lines stay blank."""
    loaded = hub_utils.from_pretrained(str(folder.absolute()))
    translator = hub_utils.GeneratorHubInterface(loaded["args"], loaded["task"], loaded["models"]).eval()
    translator.to("cuda" if torch.cuda.is_available() else "cpu")
    translator.cfg.dataset.max_tokens = 4096  # without a limit, all lines would be one batch
    sentences = [line.strip() for line in lines if line.strip()]
    translations = iter(translator.translate(sentences, beam=translator.cfg.generation.beam) if sentences else ())
    return [next(translations) if line.strip() else "" for line in lines]


def main(arguments: Sequence[str] | None = None) -> None:
    """Print one translation per line of the standard input.

    Args:
        arguments: the command-line arguments.
    """
    parser = argparse.ArgumentParser(
        prog="slowmo-translate", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path, help="the exported model")
    folder = parser.parse_args(arguments).folder.expanduser()
    if not (folder / "model.pt").is_file() or not any(folder.glob("dict.*.txt")):
        parser.error(
            f"{folder} is no exported translation model. Write one with `slowmo-evaluate RUN --export FOLDER`."
        )
    for translation in translate(folder, list(sys.stdin)):
        print(translation)


if __name__ == "__main__":
    main()
