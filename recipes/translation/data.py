"""A data module for fairseq's binarized translation data, batched by token count and sharded across workers.

``data.source`` and ``data.target`` are the files' suffixes, such as ``en``, ``en_US`` or ``eng_Latn``. Binarized data
serve both directions. Pairs with a blank side, and training pairs longer than ``data.max_length``, are skipped with a
warning that counts them. fairseq also drops the last training batch, of the longest pairs, unless its size is a
multiple of ``data.batch_multiple``. Validation and test score every sentence, with any number of processes. All losses
are in bits per target token.

A folder may have fairseq's formats ``mmap``, ``lazy``, ``cached`` or ``raw``, of which only the first is not read into
each process's memory. ``train1``, ``train2`` and so on are part of the training set. Separate dictionaries need
``model.settings.share_all_embeddings=false``. A path with a colon, which fairseq takes for a list of folders, is
refused.

BLEU's references are ``test.de`` and ``valid.de`` in that folder, or else the decoded targets. The pieces of
subword-nmt and SentencePiece are joined, and ``data.bpe`` names other encodings as fairseq's ``--remove-bpe`` does.
References that are encoded or tokenized are decoded as the translations are, and the run then records "detokenized
references". Plain references are refused if the translations would stay encoded. BLEU uses sacreBLEU's tokenizer for
the target language. Japanese and Korean need ``sacrebleu[ja]`` and ``sacrebleu[ko]`` for that, and a warning names any
substitute.
"""

import warnings
from collections.abc import Callable, Iterator
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any

import lightning as L
import numpy as np
import torch
from lightning.fabric.utilities.rank_zero import rank_zero_warn

from recipes.translation.quiet_fairseq import sacremoses  # isort: skip
from fairseq.data.iterators import EpochBatchIterator
from fairseq.tasks.translation import TranslationConfig, TranslationTask

from recipes.configuration.fingerprint import Digest
from recipes.storage.lines import read_lines
from recipes.translation import binarized, plain_text
from recipes.translation.languages import language_code
from recipes.translation.text import RawText

# fairseq always pins memory, and torch warns about that on machines without a GPU.
warnings.filterwarnings("ignore", ".*'pin_memory' argument is set as true but no accelerator.*")


class Batches:
    """Adapts fairseq's epoch iterator to Lightning: it has a length and follows the Trainer's epoch.

    fairseq assigns batches to the workers round-robin and pads the last round with empty batches. Training drops an
    incomplete last round, so every worker has the same number of non-empty batches; the dropped sentences change with
    each epoch's shuffle. Evaluation covers every sentence, and the caller must skip empty batches (``{}``).

    Args:
        iterator: fairseq's iterator over this worker's shard.
        epoch: a function that returns the current epoch, from 0, which determines the batch order. None selects
            evaluation: a fixed order and all sentences.
        start: the number of batches to skip in the first epoch, when resuming.

    Raises:
        ValueError: if there are fewer training batches than workers.
    """

    def __init__(self, iterator: EpochBatchIterator, epoch: Callable[[], int] | None = None, start: int = 0) -> None:
        self.iterator = iterator
        self.epoch = epoch
        self.start = self.position = start
        if len(self) == 0:
            raise ValueError(
                f"{len(iterator.frozen_batches)} batches are too few for {iterator.num_shards} workers. Lower "
                "data.max_tokens."
            )

    def __len__(self) -> int:
        if self.epoch is None:
            return len(self.iterator)
        return len(self.iterator.frozen_batches) // self.iterator.num_shards

    def seek(self, batches: int) -> None:
        """Make the next iteration skip a number of batches."""
        self.start = batches

    def __iter__(self) -> Iterator[dict[str, Any]]:
        start, self.start = self.start, 0
        shuffle = self.epoch is not None
        epoch = self.epoch() if self.epoch is not None else 0
        self.iterator.load_state_dict({"epoch": epoch + 1, "iterations_in_epoch": start, "shuffle": shuffle})
        if self.iterator.next_epoch_idx > epoch + 1:  # fairseq adds 1 if this process has run an epoch to its end
            self.iterator.epoch = epoch
        batches = self.iterator.next_epoch_itr(shuffle=shuffle)
        self.position = start
        for batch in islice(batches, len(self) - start):
            self.position += 1
            yield batch


class TranslationData(L.LightningDataModule):
    """The output of ``fairseq-preprocess``, for either direction, or raw text that is preprocessed first.

    Args:
        root: the folder of the binarized data (``dict.en.txt``, ``train.en-de.en.bin``, ...) or of the raw text.
        source: the source language, spelled as in the file names.
        target: the target language, spelled as in the file names.
        text: the preprocessing of raw text; None if the data in ``root`` are already binarized.
        max_tokens: the maximum number of source or target tokens in a worker's batch, including padding.
        test_max_tokens: the same limit for validation and test; None uses ``max_tokens``. It is raised to the length
            of the longest sentence, as these splits are always evaluated whole.
        max_length: the number of tokens above which a training pair is skipped, with a warning; None uses the limit of
            the batch or the model.
        batch_multiple: the number of sentences in a larger training batch is rounded down to a multiple of this.
        num_workers: the number of DataLoader workers per process.
        seed: the seed for shuffling, which must be the same on all workers.
        bpe: how pieces are joined, as for fairseq's ``--remove-bpe``. The default, subword-nmt's marker, also joins
            the pieces of SentencePiece.

    Raises:
        FileNotFoundError: if the data are missing; the message says how to get them.
        ValueError: if ``max_length`` exceeds ``max_tokens``.
    """

    shards_itself = True

    def __init__(
        self,
        root: str | Path,
        source: str = "en",
        target: str = "de",
        text: RawText | None = None,
        max_tokens: int = 3584,
        test_max_tokens: int | None = None,
        max_length: int | None = None,
        batch_multiple: int = 8,
        num_workers: int = 0,
        seed: int = 1,
        bpe: str = "@@ ",
    ) -> None:
        super().__init__()
        if max_length is not None and not 0 < max_length <= max_tokens:
            raise ValueError(f"max_length must be from 1 to max_tokens, which is {max_tokens}, got {max_length}.")
        self.root = Path(root).expanduser().absolute()
        self.source = source
        self.target = target
        self.text = text
        self.max_tokens = max_tokens
        self.test_max_tokens = test_max_tokens or max_tokens
        self.max_length = max_length
        self.batch_multiple = batch_multiple
        self.num_workers = num_workers
        self.seed = seed
        self.bpe = bpe
        self._task: TranslationTask | None = None
        self._train: Batches | None = None
        self._start = 0
        self._moses = sacremoses.MosesDetokenizer(language_code(target))

    @property
    def folder(self) -> Path:
        """The folder of the binarized data."""
        return self.root if self.text is None else self.text.folder(self.root, self.source, self.target)

    def prepare_data(self) -> None:
        """Binarize raw text. Lightning calls this in one process per machine, while the others wait."""
        if self.text is not None:
            self.text.binarize(self.root, self.source, self.target)
        self._check_files()

    @property
    def task(self) -> TranslationTask:
        """The fairseq task, which holds the dictionaries and the loaded splits."""
        if self._task is None:
            self._check_files()
            config = translation_config(str(self.folder), self.source, self.target)
            files = (Path(config.data, f"dict.{language}.txt") for language in (self.source, self.target))
            self._task = TranslationTask(config, *map(binarized.read_dictionary, files))
        return self._task

    def _check_files(self) -> None:
        binarized.check_folder(self.folder, self.source, self.target)

    def setup(self, stage: str) -> None:
        """Load the splits that a stage needs."""
        for split in {"fit": ("train", "valid"), "validate": ("valid",)}.get(stage, ("test",)):
            binarized.load(self.task, split)

    def _dataset(self, split: str) -> Any:
        if split not in self.task.datasets:
            binarized.load(self.task, split)
        return self.task.dataset(split)

    def _inventory(self) -> dict[str, int | str]:
        """Count all splits, which also finds a damaged test set or unusable references before training."""
        found: dict[str, int | str] = {}
        for split, name in (("train", "training"), ("valid", "validation"), ("test", "test")):
            found[f"{name}_sentences"] = len(self._dataset(split))
        found["dictionary_entries"] = len(self.task.target_dictionary)
        if self.task.source_dictionary != self.task.target_dictionary:
            found["source_dictionary_entries"] = len(self.task.source_dictionary)
        lines = self._reference_file("test")
        is_raw = lines is not None and self._plain_references("test", lines) is lines
        return found | {"references": "raw" if is_raw else "detokenized"}

    def _add_content(self, digest: Digest) -> None:
        if self._task is None:  # outside of a fit
            self.prepare_data()
        for dictionary in (self.task.source_dictionary, self.task.target_dictionary):
            digest.add_text("\n".join(dictionary.symbols))
        for path in binarized.split_files(Path(self.task.cfg.data), self.source, self.target):
            digest.add_files([path])
        digest.add_text("\n".join(self._reference_file("test") or ()))

    @property
    def _fit(self) -> L.Trainer:
        if self.trainer is None:
            raise RuntimeError("The training data need a Trainer: use fit(model, datamodule=TranslationData(...)).")
        return self.trainer

    def train_dataloader(self) -> Batches:
        """Return this worker's shard of the training data."""
        iterator = self._iterator("train", self.max_tokens)
        self._train = Batches(iterator, epoch=lambda: self._fit.current_epoch, start=self._start)
        self._start = 0
        return self._train

    def state_dict(self) -> dict[str, int]:
        """Return the number of batches consumed in this epoch, which is the same on all workers."""
        # Lightning also saves a loader's state, but restores it too late if a schedule needs the total step count.
        done = self._train.position if self._train is not None else 0
        simulated = getattr(self._fit.strategy, "num_workers", 1)  # each step takes one batch per simulated worker
        return {"position": done if done < self._fit.num_training_batches * simulated else 0}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Resume in the middle of an epoch."""
        if self._fit.state.fn == "fit":
            self._start = state["position"]

    def val_dataloader(self) -> Batches:
        """Return this worker's shard of the validation data."""
        return Batches(self._iterator("valid", self.test_max_tokens))

    def test_dataloader(self) -> Batches:
        """Return this worker's shard of the test data."""
        return Batches(self._iterator("test", self.test_max_tokens))

    def _iterator(self, split: str, max_tokens: int) -> EpochBatchIterator:
        dataset = self.task.dataset(split)
        lengths = np.maximum(dataset.src_sizes, dataset.tgt_sizes)
        if split == "train":
            longest, multiple = self._training_limit(lengths, max_tokens), self.batch_multiple
        else:  # fairseq drops a last batch that is no multiple, and that batch has the longest sentences
            longest, multiple = int(lengths.max()), 1
        return self.task.get_batch_iterator(
            dataset,
            max_tokens=max(max_tokens, longest),
            max_positions=(longest, longest),
            ignore_invalid_inputs=True,
            required_batch_size_multiple=multiple,
            seed=self.seed,
            num_shards=self.trainer.world_size if self.trainer else 1,
            shard_id=self.trainer.global_rank if self.trainer else 0,
            num_workers=self.num_workers,
            disable_iterator_cache=True,
        )

    def _training_limit(self, lengths: np.ndarray, max_tokens: int) -> int:
        """Return the length of the longest pair to train on, and warn if there are longer ones."""
        longest = min(max_tokens, *self.task.max_positions(), self.max_length or max_tokens)
        left_out = int((lengths > longest).sum())
        if left_out == len(lengths):
            raise ValueError(
                f"Every sentence of train has more than {longest} tokens. Raise data.max_length and data.max_tokens."
            )
        if left_out:
            rank_zero_warn(
                f"{left_out} of {len(lengths)} sentences of train have more than {longest} tokens and are left out "
                "(data.max_length, data.max_tokens)."
            )
        return longest

    def decode(self, tokens: torch.Tensor, unknown: str = "<unk>") -> str:
        """Return the text of a target sentence, with its pieces joined and Moses tokenization undone."""
        joined = self.task.target_dictionary.string(tokens, bpe_symbol=self._encoding, unk_string=unknown)
        return self._detokenize(joined) if self._is_tokenized else joined

    def references(self, split: str) -> list[str]:
        """Return the reference translations of ``"valid"`` or ``"test"``, in file order.

        They come from a file such as ``test.de`` if the folder of the binarized data contains it. If that file is
        encoded or tokenized, it is decoded as the translations are. Without a file they are decoded from the tokens,
        and their unknown words never match.

        Raises:
            ValueError: if the file has another number of sentences, or is plain while the translations stay encoded.
        """
        if (lines := self._reference_file(split)) is not None:
            return self._plain_references(split, lines)
        dataset = self._dataset(split)
        return [self.decode(dataset.tgt[i], unknown="UNKNOWNTOKENINREF") for i in range(len(dataset))]

    def _reference_file(self, split: str) -> list[str] | None:
        """Return the lines of a split's file of references; None if there is none."""
        path = Path(self.task.cfg.data, f"{split}.{self.target}")
        if not path.is_file():
            return None
        lines, sentences = read_lines(path), len(self._dataset(split))
        if len(lines) != sentences:
            raise ValueError(f"{path} has {len(lines)} lines, but the data beside it have {sentences} sentences.")
        return lines

    def _plain_references(self, split: str, lines: list[str]) -> list[str]:
        """Return references in the form that :meth:`decode` gives: the same list if they are raw text."""
        targets = self._targets(split)
        form = plain_text.form_of(lines, targets, self._encoding, self._detokenize)
        if encoding := self._encoding if form == "pieces" else plain_text.encoding_of(lines):
            lines = [plain_text.joined(line, encoding) for line in lines]
        if (encoding or form == "words") and self._is_tokenized:
            lines = [self._detokenize(line) for line in lines]
        words = [plain_text.joined(line, self._encoding) for line in targets]
        if plain_text.is_encoded(words) and not plain_text.is_encoded(lines[: len(words)]):
            raise ValueError(
                f"With data.bpe={self.bpe!r}, translations stay encoded, as in {words[0]!r}, so BLEU cannot compare "
                f"them with {split}.{self.target} in {self.task.cfg.data}. Set data.bpe as for fairseq's --remove-bpe, "
                "or remove that file to score the tokens."
            )
        return lines

    def _targets(self, split: str) -> list[str]:
        """Return the tokens of a split's first target sentences, separated by spaces."""
        targets = self._dataset(split).tgt
        return [self.task.target_dictionary.string(targets[i]) for i in range(min(len(targets), plain_text.SAMPLE))]

    @property
    def _scored_split(self) -> str:
        """The split by which the form of the text is judged."""
        return "test" if "test" in self.task.datasets else "valid"

    @cached_property
    def _encoding(self) -> str:
        """``bpe``, unless that is the default and the sentences have SentencePiece's marks instead."""
        if self.bpe != plain_text.SUBWORD_NMT:
            return self.bpe
        return plain_text.encoding_of(self._targets(self._scored_split)) or self.bpe

    @cached_property
    def _is_tokenized(self) -> bool:
        """False if joining SentencePiece's pieces already gives the references, which Moses would alter."""
        split = self._scored_split
        if self._encoding != plain_text.SENTENCEPIECE or (lines := self._reference_file(split)) is None:
            return True
        return plain_text.form_of(lines, self._targets(split), self._encoding, self._detokenize) != "words"

    def _detokenize(self, line: str) -> str:
        return self._moses.detokenize(line.split())


def translation_config(folder: str, source: str, target: str) -> TranslationConfig:
    """Return the configuration of fairseq's task, with the fields that interpolate other configurations filled in."""
    return TranslationConfig(
        data=folder,
        source_lang=source,
        target_lang=target,
        train_subset="train",
        dataset_impl=None,
        required_seq_len_multiple=1,
        upsample_primary=1,  # with the default of -1, fairseq cannot combine train with train1
    )
