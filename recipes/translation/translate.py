"""``slowmo-translate``: translates the lines of the standard input with an exported model."""

import sys
from collections.abc import Sequence
from pathlib import Path

import torch

import recipes.translation.quiet_fairseq  # noqa: F401  # isort: skip
from fairseq import hub_utils

from recipes.configuration.command_lines.translate import make_parser
from recipes.configuration.targets import UntrustedError, check_interpolations, check_targets
from recipes.storage import checkpoints
from recipes.storage.lines import read_standard_input

BATCH_TOKENS = 4096
"""The most tokens in a batch, unless one line has more. Without a limit, all lines would be one batch."""

_PARTS = {"task": ("translation",), "bpe": (None, "subword_nmt"), "tokenizer": (None, "moses")}
"""The names in fairseq's registries that an export has, by their section of its configuration."""


def check_export(folder: Path) -> None:
    """Check that fairseq builds only what ``slowmo-evaluate --export`` writes for a plain transformer.

    Raises:
        recipes.configuration.targets.UntrustedError: with the first other setting.
    """
    saved = checkpoints.load(folder / "model.pt")
    for key in saved.keys() - {"cfg", "model", "optimizer_history", "extra_state"}:
        if saved[key] is not None:  # such as args, which would replace cfg
            raise UntrustedError(key, "...")
    config = saved["cfg"]
    check_interpolations(config, allowed=())
    for section, names in _PARTS.items():
        if (name := config[section] and config[section]["_name"]) not in names:
            raise UntrustedError(f"{section}._name", name)
    if config["task"]["eval_bleu"]:  # it builds a further tokenizer
        raise UntrustedError("task.eval_bleu", True)
    for key in ("_name", "arch"):
        check_targets({"model": {"architecture": config["model"][key], "settings": config["model"]}})


def translate(folder: Path, lines: Sequence[str]) -> tuple[list[str], list[str]]:
    """Translate lines with an exported model, on a GPU if there is one. Blank lines stay blank.

    Returns:
        One translation per line, and one error for each line that is too long, whose translation is blank.
    """
    loaded = hub_utils.from_pretrained(str(folder.absolute()))
    translator = hub_utils.GeneratorHubInterface(loaded["args"], loaded["task"], loaded["models"]).eval()
    translator.to("cuda" if torch.cuda.is_available() else "cpu")
    limit, _ = translator.max_positions
    encoded = {index: translator.encode(line.strip()) for index, line in enumerate(lines) if line.strip()}
    fitting = {index: tokens for index, tokens in encoded.items() if len(tokens) <= limit}
    errors = [
        f"Line {index + 1} was left blank: it has {len(tokens)} tokens, and the model takes {limit}. Split it."
        for index, tokens in encoded.items()
        if index not in fitting
    ]
    translations = [""] * len(lines)
    if fitting:
        translator.cfg.dataset.max_tokens = max(BATCH_TOKENS, *map(len, fitting.values()))
        beams = translator.generate(list(fitting.values()), beam=translator.cfg.generation.beam)
        for index, beam in zip(fitting, beams, strict=True):
            translations[index] = translator.decode(beam[0]["tokens"])
    return translations, errors


def main(arguments: Sequence[str] | None = None) -> None:
    """Print one translation per line of the standard input.

    Args:
        arguments: the command-line arguments.

    Raises:
        SystemExit: if the model or the input is refused, or after the translations if a line is too long.
    """
    parser = make_parser()
    args = parser.parse_args(arguments)
    folder = args.folder.expanduser()
    if not (folder / "model.pt").is_file() or not any(folder.glob("dict.*.txt")):
        parser.error(
            f"{folder} is no exported translation model. Write one with `slowmo-evaluate RUN --export FOLDER`."
        )
    try:
        if not args.trust_code:
            check_export(folder)
        lines = read_standard_input()
    except ValueError as error:
        sys.exit(str(error))
    except KeyError, TypeError:
        sys.exit(f"{folder / 'model.pt'} is not as slowmo-evaluate --export writes it. Export the model again.")
    translations, errors = translate(folder, lines)
    for translation in translations:
        print(translation)
    if errors:
        sys.exit("\n".join(errors))


if __name__ == "__main__":
    main()
