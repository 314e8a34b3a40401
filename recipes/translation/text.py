"""Preprocess raw parallel text into fairseq's binarized format, and cache the result.

The pipeline is the one of the translation papers: Moses tokenization, a joint byte-pair encoding (Sennrich et al. 2016)
and ``fairseq-preprocess`` with a joined dictionary. The same code therefore reads their binarized data and ours.
"""

import hashlib
import json
import logging
import re
from dataclasses import dataclass
from io import StringIO
from pathlib import Path

from recipes.translation.quiet_fairseq import fairseq_cli, sacremoses  # isort: skip
from fairseq import options
from lightning.fabric.utilities.rank_zero import rank_zero_info
from subword_nmt.apply_bpe import BPE
from subword_nmt.learn_bpe import learn_bpe

from recipes.storage.cache import atomic_folder
from recipes.storage.lines import read_pairs, read_text
from recipes.storage.sources import GET_MULTI30K, MULTI30K_SPLITS, text_folder
from recipes.translation.languages import language_code

FORMAT = 3
"""Version of the preprocessed data; raising it invalidates older cache folders."""


@dataclass(frozen=True)
class RawText:
    """Parallel text in files such as ``train.en.gz`` and ``train.de.gz``, one sentence per line, and its preprocessing.

    Args:
        train: the name of the training files, without the language and the optional ``.gz``.
        valid: the name of the validation files.
        test: the name of the test files.
        merges: the number of BPE merge operations, learned jointly on both sides of the training text; None if the
            text is already tokenized and encoded.
        cache: the cache folder, with one subfolder for each text and setting.

    Example:
        >>> RawText(test="test2016").binarize("multi30k", "en", "de")
        PosixPath('/home/me/.cache/lightning-slowmo/en-de-1c0a3f4b5d6e7f80')
    """

    train: str = "train"
    valid: str = "valid"
    test: str = "test"
    merges: int | None = 6000
    cache: str = "~/.cache/lightning-slowmo"

    def __post_init__(self) -> None:
        if self.merges is not None and (type(self.merges) is not int or self.merges < 1):
            raise ValueError(f"merges must be a whole number of at least 1, got {self.merges!r}.")

    def files(self, root: str | Path, source: str, target: str) -> dict[str, Path]:
        """Return the paths of the six files, keyed by ``<split>.<language>``.

        Raises:
            FileNotFoundError: if files are missing; the message names them.
            ValueError: if a file exists both compressed and uncompressed, with different text.
        """
        folder = text_folder(root, self.cache)
        found, missing = {}, []
        for split in ("train", "valid", "test"):
            given = getattr(self, split)
            names = (given, MULTI30K_SPLITS.get(given, given))
            name = next((name for name in names if _text_file(folder, f"{name}.{source}")), given)
            for language in (source, target):
                if path := _text_file(folder, f"{name}.{language}"):
                    found[f"{split}.{language}"] = path
                else:
                    missing.append(f"{name}.{language}.gz")
        if missing:
            there = sorted(path.name for end in ("", ".gz") for path in folder.glob(f"*.{source}{end}"))
            raise FileNotFoundError(
                f"No {', '.join(missing)} in {folder.absolute()}, which has {', '.join(there) or 'no text'} in "
                f"{source}. {GET_MULTI30K}, for data.root=data/multi30k. For other text, compressed or not, give the "
                "files' names as data.text.train, data.text.valid and data.text.test, or to slowmo-binarize as "
                "--train, --valid and --test."
            )
        return found

    def raw_references(self, root: str | Path, target: str) -> dict[str, Path]:
        """Return the raw references beside encoded text, by split: ``news.de`` for ``news.tok.bpe.32000.de``."""
        found: dict[str, Path] = {}
        if self.merges is not None:
            return found
        for split in ("valid", "test"):
            name, is_encoded = re.subn(r"\.(tok|bpe).*", "", getattr(self, split))
            for path in (Path(root, f"{name}.{target}"), Path(root, f"{name}.{target}.gz")):
                if is_encoded and path.is_file():
                    found[split] = path
        return found

    def folder(self, root: str | Path, source: str, target: str) -> Path:
        """Return the cache folder for this text and these settings; it may not exist yet."""
        digest = hashlib.sha256(json.dumps([FORMAT, source, target, self.merges]).encode())
        files = self.files(root, source, target) | self.raw_references(root, target)
        for name, path in sorted(files.items()):
            digest.update(name.encode() + hashlib.sha256(path.read_bytes()).digest())
        return Path(self.cache).expanduser().absolute() / f"{source}-{target}-{digest.hexdigest()[:16]}"

    def binarize(self, root: str | Path, source: str, target: str) -> Path:
        """Preprocess the text unless it is cached. Several processes may call this concurrently.

        Args:
            root: the folder of the raw files, or a clone or archive of Multi30k.
            source: the source language, which is the suffix of its files.
            target: the target language.

        Returns:
            A folder in the format of ``fairseq-preprocess``, with the raw validation and test text as BLEU references.

        Raises:
            OSError: if the cache is not writable.
        """
        folder = self.folder(root, source, target)
        if not folder.is_dir():
            rank_zero_info(f"Tokenizing and binarizing the text of {root} into {folder}.")
            try:
                self.write(root, source, target, folder)
            except OSError as error:  # computing the folder's name has already read the text files
                raise OSError(
                    f"The cache {folder.parent} cannot be written ({error}). Set data.text.cache= to a writable folder."
                ) from None
        return folder

    def write(
        self, root: str | Path, source: str, target: str, folder: Path, processes: int = 1, entries: int | None = None
    ) -> None:
        """Preprocess the text into a new folder.

        Args:
            root: the folder of the raw files, or a clone or archive of Multi30k.
            source: the source language, which is the suffix of its files.
            target: the target language.
            folder: the output folder, which is created atomically.
            processes: the number of processes for ``fairseq-preprocess``.
            entries: the maximum size of the dictionary, which keeps the most frequent tokens; None keeps all.
        """
        files = self.files(root, source, target)
        references = {
            f"{split}.{target}": _aligned(path, files[f"{split}.{source}"], files[f"{split}.{target}"])
            for split, path in self.raw_references(root, target).items()
        }
        with atomic_folder(folder) as made:
            self._make(files, made, source, target, processes, entries)
            for name, lines in references.items():
                _write(made / name, lines)

    def _make(
        self, files: dict[str, Path], made: Path, source: str, target: str, processes: int, entries: int | None
    ) -> None:
        folder = made.parent  # for the encoded text
        pieces = {}
        for split in ("train", "valid", "test"):
            pairs = read_pairs(files[f"{split}.{source}"], files[f"{split}.{target}"])
            for language, side in zip((source, target), zip(*pairs, strict=True), strict=True):
                pieces[f"{split}.{language}"] = list(side)
        if self.merges is not None:
            for name in pieces:
                if not name.startswith("train."):
                    _write(made / name, pieces[name])
                moses = sacremoses.MosesTokenizer(language_code(name.partition(".")[2]))
                pieces[name] = [moses.tokenize(line, return_str=True, escape=False) for line in pieces[name]]
            codes = StringIO()
            training = [line for language in (source, target) for line in pieces[f"train.{language}"]]
            learn_bpe(StringIO("\n".join(training) + "\n"), codes, self.merges)
            (made / "codes").write_text(codes.getvalue(), encoding="utf-8")
            encoder = BPE(codes)
            pieces = {name: [encoder.process_line(line) for line in lines] for name, lines in pieces.items()}
        for name, lines in pieces.items():
            _write(folder / name, lines)
        fairseq_preprocess(
            *("--source-lang", source, "--target-lang", target, "--joined-dictionary", "--destdir", str(made)),
            *("--trainpref", str(folder / "train"), "--validpref", str(folder / "valid")),
            *("--testpref", str(folder / "test"), "--workers", str(processes)),
            *("--nwordssrc", str(entries or -1), "--nwordstgt", str(entries or -1)),
        )


def _text_file(folder: Path, name: str) -> Path | None:
    """Return a file, compressed or not; None if there is neither."""
    paths = [path for path in (folder / f"{name}.gz", folder / name) if path.is_file()]
    if len(paths) == 2 and read_text(paths[0]) != read_text(paths[1]):
        raise ValueError(f"{paths[0]} and {name} beside it have different text. Remove the wrong one.")
    return paths[0] if paths else None


def _aligned(references: Path, source: Path, target: Path) -> list[str]:
    """Return the raw references of the encoded sentence pairs that have no blank side.

    Raises:
        ValueError: if the references have another number of lines than the encoded target.
    """
    raw, sources, targets = (read_text(path).rstrip().split("\n") for path in (references, source, target))
    if len(raw) != len(targets):
        raise ValueError(
            f"{references} has {len(raw)} lines and {target} has {len(targets)}, so it cannot hold their raw "
            "references. Replace it, or move it away."
        )
    return [line for line, *pair in zip(raw, sources, targets, strict=False) if all(map(str.strip, pair))]


def _write(path: Path, lines: list[str]) -> None:
    """Write one sentence per line, collapsing white space: fairseq would end a line at a carriage return."""
    path.write_text("".join(" ".join(line.split()) + "\n" for line in lines), encoding="utf-8")


def fairseq_preprocess(*arguments: str) -> None:
    """Run the command ``fairseq-preprocess`` in this process."""
    logger = logging.getLogger("fairseq_cli.preprocess")
    handlers = list(logger.handlers)
    try:
        fairseq_cli.preprocess.main(options.get_preprocessing_parser().parse_args(arguments))
    finally:
        for handler in set(logger.handlers) - set(handlers):  # a log file in the output folder
            logger.removeHandler(handler)
            handler.close()
