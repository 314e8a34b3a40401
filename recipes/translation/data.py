"""A data module for fairseq's binarized translation data, batched by token count and sharded across workers."""

from __future__ import annotations

import struct
import warnings
from collections.abc import Callable, Iterator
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

from recipes.storage.lines import read_lines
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
        bpe: the BPE continuation marker; subword-nmt writes ``"@@ "``.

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
            self._task = TranslationTask.setup_task(config)
        return self._task

    def _check_files(self) -> None:
        folder = self.folder
        names = [f"dict.{language}.txt" for language in (self.source, self.target)]
        names += [f"{self._prefix(folder, split)}.{self.source}.idx" for split in ("train", "valid", "test")]
        missing = [name for name in names if not (folder / name).is_file()]
        if missing:
            raise FileNotFoundError(
                f"No {', '.join(missing)} in {folder}. `slowmo-binarize TEXT {folder} --source "
                f"{self.source} --target {self.target}` creates them from the text in a folder TEXT. "
                "examples/scaling_nmt in fairseq's repository links to the WMT'16 English-German text, which is "
                "already encoded, so add --encoded."
            )

    def _prefix(self, folder: Path, split: str) -> str:
        """Return the prefix of a split's files. As in fairseq, files written for the reverse direction work too."""
        prefixes = f"{split}.{self.source}-{self.target}", f"{split}.{self.target}-{self.source}"
        return next((each for each in prefixes if (folder / f"{each}.{self.source}.idx").is_file()), prefixes[0])

    def setup(self, stage: str) -> None:
        """Memory-map the splits that a stage needs."""
        for split in {"fit": ("train", "valid"), "validate": ("valid",)}.get(stage, ("test",)):
            self._load(split)

    def _load(self, split: str) -> None:
        """Load a split. fairseq's own errors for incomplete files omit their names, or occur in mid-epoch."""
        task, folder = self.task, Path(self.task.cfg.data)
        prefix = folder / self._prefix(folder, split)
        for language in (self.source, self.target):
            for path in (Path(f"{prefix}.{language}.{suffix}") for suffix in ("idx", "bin")):
                if not path.is_file():
                    raise FileNotFoundError(f"There is no {path}. Copy it, or preprocess the text again.")
        try:
            task.load_dataset(split)
            dataset = task.dataset(split)
            dataset[len(dataset) - 1]  # fails if a .bin file is truncated
        except (AssertionError, ValueError, struct.error) as error:
            raise ValueError(
                f"The files {prefix}.* are truncated or not line-aligned ({error}). Copy them again, or preprocess "
                "the text with `slowmo-binarize`."
            ) from None

    def _inventory(self) -> dict[str, int | str]:
        """Count all splits, which also finds a damaged test set before training."""
        found: dict[str, int | str] = {}
        for split, name in (("train", "training"), ("valid", "validation"), ("test", "test")):
            if split not in self.task.datasets:
                self._load(split)
            found[f"{name}_sentences"] = len(self.task.dataset(split))
        is_raw = (self.folder / f"test.{self.target}").is_file()
        if is_raw:
            self.references("test")
        found["dictionary_entries"] = len(self.task.target_dictionary)
        return found | {"references": "raw" if is_raw else "detokenized"}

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
        """Return the text of a target sentence, with BPE removed and Moses tokenization undone."""
        joined = self.task.target_dictionary.string(tokens, bpe_symbol=self.bpe, unk_string=unknown)
        return self._moses.detokenize(joined.split())

    def references(self, split: str) -> list[str]:
        """Return the reference translations of ``"valid"`` or ``"test"``, in file order.

        They come from the raw text if the folder of the binarized data contains it (``test.de``). Otherwise they are
        decoded from the tokens, and their unknown words never match.
        """
        raw = self.folder / f"{split}.{self.target}"
        dataset = self.task.dataset(split)
        if raw.is_file():
            lines = read_lines(raw)
            if len(lines) != len(dataset):
                raise ValueError(f"{raw} has {len(lines)} lines, but the data beside it have {len(dataset)} sentences.")
            return lines
        return [self.decode(dataset.tgt[i], unknown="UNKNOWNTOKENINREF") for i in range(len(dataset))]


def translation_config(folder: str, source: str, target: str) -> TranslationConfig:
    """Return the configuration of fairseq's task, with the fields that interpolate other configurations filled in."""
    return TranslationConfig(
        data=folder,
        source_lang=source,
        target_lang=target,
        train_subset="train",
        dataset_impl=None,
        required_seq_len_multiple=1,
    )
