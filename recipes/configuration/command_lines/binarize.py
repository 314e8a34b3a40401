r"""Preprocess parallel text for ``data=wmt16_en_de``.

    slowmo-binarize TEXT data/wmt16_en_de
    slowmo-binarize wmt16_en_de_bpe32k data/wmt16_en_de --encoded --train train.tok.clean.bpe.32000 \
        --valid newstest2013.tok.bpe.32000 --test newstest2014.tok.bpe.32000

The first command reads raw text (``train.en``, ``train.de``, ``valid.en`` and so on, optionally ``.gz``), tokenizes it,
learns a joint byte-pair encoding (BPE) and binarizes it with fairseq. The second reads the WMT'16 text of fairseq's
``examples/scaling_nmt``, which is already tokenized and BPE-encoded. BLEU is scored against the raw references beside
it, here ``newstest2013.de`` and ``newstest2014.de``. As in that example, the dictionary of this text, which is
recognized by the name of its training files, keeps the 32,768 most frequent tokens.
"""

import argparse
import os
from pathlib import Path

from lightning_slowmo.costs.quantities import count
from recipes.configuration.folders import output_folder


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="slowmo-binarize", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("text", type=Path, help="folder of the text files")
    add("folder", type=output_folder, help="output folder, later passed as data.root=; must not exist yet")
    add("--source", default="en", metavar="LANGUAGE", help="source language, the suffix of its files (default: en)")
    add("--target", default="de", metavar="LANGUAGE", help="target language, the suffix of its files (default: de)")
    for split in ("train", "valid", "test"):
        add(f"--{split}", default=split, metavar="NAME", help=f"file name without the language (default: {split})")
    add("--merges", type=count, default=32000, help="number of BPE merge operations (default: 32000)")
    add("--encoded", action="store_true", help="the text is already tokenized and BPE-encoded")
    add("--processes", type=int, default=os.cpu_count() or 1, help="number of processes (default: one per CPU)")
    return parser
