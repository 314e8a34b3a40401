"""A data module that tokenizes a text file and cuts it into sequences of equal length.

The text is UTF-8, and compressed with gzip if its suffix is ``.gz``. A large file is tokenized once, and all
processes of a machine share the memory-mapped tokens: one byte per token, or two if ``data.vocabulary`` is above 256.
Learning ``byte_pair`` merges also takes memory for every distinct word.
"""

import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import lightning as L
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset
from tqdm import tqdm

from recipes.configuration.fingerprint import Digest
from recipes.images.batches import Batches
from recipes.storage.cache import atomic_write, cache_file, warn_unwritable
from recipes.storage.lines import read_chunks
from recipes.text.tokens import BytePairs, Characters, Kind

CORPUS = Path(__file__).with_name("coriolanus.txt")
"""The default text: Act I of Shakespeare's Coriolanus (public domain), from Karpathy's Tiny Shakespeare."""

FORMAT = 1
"""Version of the cached tokens; raising it invalidates older cache files."""

MIN_CACHED_BYTES = 2**20
"""Size from which a file's tokens are cached. Smaller files are tokenized by every process."""

MAX_WORD = 10_000_000
"""Most characters of a word under ``byte_pair``, whose merges are learned on whole words in memory."""


class TextFile(L.LightningDataModule):
    """A text file whose first part is the training set and whose end is the test set.

    A large file is tokenized once, in chunks, into a cache file that all processes of a machine memory-map. A token
    takes one byte if ``vocabulary`` is at most 256, two up to 32,768, and four above.

    Args:
        path: the file, in UTF-8, with the suffix ``.gz`` if it is gzipped; None for :data:`CORPUS`.
        tokens: the tokenizer, ``"character"`` or ``"byte_pair"``.
        vocabulary: the maximum size of the vocabulary.
        length: the context length in tokens.
        batch_size: the number of sequences per process and training step.
        test_batch_size: the number of sequences per process and evaluation step.
        test_share: the fraction of the text that forms the test set.
        seed: the seed for shuffling.
        held_out: the fraction of the training text that is held out for validation; 0 validates on the test set.
        cache: the folder for the token file.

    Raises:
        FileNotFoundError: from :meth:`prepare_data`, if the file is missing.
        ValueError: if ``tokens`` is unknown, the vocabulary is too small, the text is too short, or ``byte_pair`` meets
            more than :data:`MAX_WORD` characters without white space.
    """

    shards_itself = True

    def __init__(
        self,
        path: str | None = None,
        tokens: Kind = "character",
        vocabulary: int = 256,
        length: int = 64,
        batch_size: int = 16,
        test_batch_size: int = 64,
        test_share: float = 0.1,
        seed: int = 0,
        held_out: float = 0,
        cache: str = "~/.cache/lightning-slowmo",
    ) -> None:
        super().__init__()
        if tokens not in ("character", "byte_pair"):
            raise ValueError(f"tokens must be 'character' or 'byte_pair', got {tokens!r}.")
        self.path, self.kind, self.vocabulary = Path(path or CORPUS).expanduser(), tokens, vocabulary
        self.length, self.test_share, self.seed, self.held_out = length, test_share, seed, held_out
        self.batch_size, self.test_batch_size = batch_size, test_batch_size
        self.cache = Path(cache).expanduser()
        self.dtype = torch.uint8 if vocabulary <= 2**8 else torch.int16 if vocabulary <= 2**15 else torch.int32
        self.parts: dict[str, Tensor] = {}

    def prepare_data(self) -> None:
        """Check that the file exists, and fill the cache."""
        if not self.path.is_file():
            raise FileNotFoundError(f"There is no {self.path}. Set data.path= to a text file.")
        self._token_file()

    def _token_file(self) -> Path | None:
        """Return the cache file, writing it if needed; None if the text is small or the cache is not writable."""
        if self.path.stat().st_size < MIN_CACHED_BYTES:
            return None
        path = cache_file(self.cache, self.path, f"{FORMAT} {self.kind} {self.vocabulary}", ".tokens")
        if not path.exists():
            try:
                with atomic_write(path) as file:
                    file.writelines(chunk.numpy().data for chunk in self._tokenize())
            except OSError as error:
                if error.filename == str(self.path.absolute()):
                    raise
                warn_unwritable(self.cache, error)
                return None
        return path

    def _tokenize(self) -> Iterator[Tensor]:
        """Yield the tokens chunk by chunk, after a first pass over the file that builds the vocabulary."""
        tokenizer_class = Characters if self.kind == "character" else BytePairs
        tokenizer = tokenizer_class(self._read("scanning"), self.vocabulary)
        for chunk in self._read("tokenizing"):
            yield tokenizer.encode(chunk).to(self.dtype)

    def _read(self, task: str) -> Iterator[str]:
        size = self.path.stat().st_size  # of a compressed file this is too low, and the bar becomes a counter
        with tqdm(desc=f"{task} {self.path.name}", total=size, unit="B", unit_scale=True, delay=2) as bar:
            chunks = read_chunks(self.path)
            for chunk in chunks if self.kind == "character" else self._with_whole_words(chunks):
                yield chunk
                bar.update(len(chunk.encode()))

    def _with_whole_words(self, chunks: Iterable[str]) -> Iterator[str]:
        """Yield a text in chunks that are cut only before white space."""
        rest = ""
        for chunk in chunks:
            space = re.search(r"\s", chunk)
            rest += chunk[: space.start()] if space else chunk
            if len(rest) > MAX_WORD and re.fullmatch(r"\S+", rest[-MAX_WORD - 1 :]):
                raise ValueError(
                    f"{self.path} has more than {MAX_WORD:,} characters without white space, too many for one word of "
                    "byte_pair. Break it into lines, or set data.tokens=character."
                )
            if space:
                yield rest
                rest = chunk[space.start() :]
        yield rest

    def setup(self, stage: str) -> None:
        """Load the tokens and split them."""
        if self.parts:
            return
        if file := self._token_file():
            tokens = torch.from_file(str(file), size=file.stat().st_size // self.dtype.itemsize, dtype=self.dtype)
        else:
            tokens = torch.cat(list(self._tokenize()))
        end = round(len(tokens) * (1 - self.test_share))
        parts = {"train": tokens[:end], "test": tokens[end:]}
        if self.held_out:
            parts["train"], parts["held"] = tokens[:end].tensor_split([round(end * (1 - self.held_out))])
        if min(map(len, parts.values())) <= self.length:
            raise ValueError(
                f"{self.path} has {len(tokens)} tokens: too few to train and test on sequences of {self.length}. Set "
                "data.path= to a longer text, or lower data.length."
            )
        self.parts = parts

    def _inventory(self) -> dict[str, int | str]:
        names = {"train": "training_tokens", "held": "validation_tokens", "test": "test_tokens"}
        return {name: len(self.parts[part]) for part, name in names.items() if part in self.parts}

    def _add_content(self, digest: Digest) -> None:
        self.setup("fit")
        digest.add_text(next(read_chunks(self.path))[:1000])  # texts in different alphabets can have the same tokens
        for tokens in self.parts.values():
            digest.add_array(tokens.numpy())

    def train_dataloader(self) -> DataLoader:
        """Return shuffled training batches."""
        return self._loader("train", self.batch_size)

    def val_dataloader(self) -> DataLoader:
        """Return batches of the held-out text, or of the test set if nothing is held out."""
        return self._loader("held" if self.held_out else "test", self.test_batch_size)

    def test_dataloader(self) -> DataLoader:
        """Return batches of the test set."""
        return self._loader("test", self.test_batch_size)

    def _loader(self, split: str, batch_size: int) -> DataLoader:
        """Shard the batches by data-parallel rank; the ranks of a tensor-parallel group get the same shard."""
        assert self.trainer is not None
        alone = {"rank": 0, "num_replicas": 1}  # a single process, which may simulate all workers
        place = getattr(self.trainer.strategy, "distributed_sampler_kwargs", alone)
        data = Pieces(self.parts[split], self.length)
        batches = Batches(
            len(data), batch_size, place["rank"], place["num_replicas"], shuffle=split == "train", seed=self.seed
        )
        return DataLoader(data, batch_size=None, sampler=batches)


class Pieces(Dataset):
    """Consecutive sequences of a token stream, each with one more token as the target of its last position.

    Args:
        tokens: the token stream, of any integer type.
        length: the context length in tokens.
    """

    def __init__(self, tokens: Tensor, length: int) -> None:
        self.tokens, self.length = tokens, length

    def __len__(self) -> int:
        """Return the number of sequences."""
        return max(0, (len(self.tokens) - 1) // self.length)

    def __getitem__(self, numbers: list[int]) -> Tensor:
        """Return a batch of sequences as int64."""
        starts = self.length * torch.tensor(numbers)
        return self.tokens[starts[:, None] + torch.arange(self.length + 1)].long()
