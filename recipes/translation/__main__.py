"""``slowmo-binarize``: preprocesses parallel text for ``data=wmt16_en_de``."""

import shlex
from collections.abc import Sequence

from recipes.configuration.command_lines.binarize import make_parser
from recipes.configuration.overrides import override
from recipes.translation.text import RawText

DICTIONARY_SIZES = {"train.tok.clean.bpe.32000": 32768}
"""The size to which fairseq's ``examples/scaling_nmt`` cuts WMT'16's dictionary, by the name of the training files."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Write the binarized data.

    Args:
        arguments: the command-line arguments.
    """
    parser = make_parser()
    a = parser.parse_args(arguments)
    folder = a.folder.expanduser().absolute()
    if folder.exists():
        parser.error(f"{folder} already exists. Remove it, or choose another folder.")
    try:
        text = RawText(a.train, a.valid, a.test, None if a.encoded else a.merges)
        text.write(a.text.expanduser(), a.source, a.target, folder, a.processes, DICTIONARY_SIZES.get(a.train))
    except (OSError, ValueError) as error:
        parser.error(str(error))
    if not (references := folder / f"test.{a.target}").exists():
        print(
            "No raw references were found, so BLEU will use detokenized ones and differ from published scores. Copy "
            f"the raw test references to {references}."
        )
    root = shlex.quote(override("data.root", folder))
    languages = "" if (a.source, a.target) == ("en", "de") else f" data.source={a.source} data.target={a.target}"
    print(f"Written. To train with it: slowmo-reproduce wmt16 --launch slurm {root}{languages}")


if __name__ == "__main__":
    main()
