"""A fairseq translation model as a LightningModule."""

import math
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Mapping
from dataclasses import fields
from difflib import get_close_matches
from io import StringIO
from pathlib import Path
from typing import Any

import lightning as L
import torch
import torch.distributed as dist
from torch import Tensor

import recipes.translation.quiet_fairseq  # noqa: F401  # isort: skip
from fairseq.criterions.label_smoothed_cross_entropy import LabelSmoothedCrossEntropyCriterion
from fairseq.data import Dictionary
from fairseq.dataclass.configs import GenerationConfig
from fairseq.models import ARCH_MODEL_REGISTRY
from fairseq.tasks.translation import TranslationTask

from recipes.training.muon import optimizer_of
from recipes.training.schedules import scheduled
from recipes.translation.data import TranslationData, translation_config
from recipes.translation.languages import corpus_bleu


class Translation(L.LightningModule):
    """Trains a fairseq architecture with label-smoothed cross-entropy, and translates with fairseq's beam search.

    Losses are in bits per target token, as fairseq logs them: ``train/loss``, ``train/epoch_loss`` and ``val/loss``
    are label-smoothed, ``val/nll`` is not, and ``val/perplexity`` is 2 to its power.

    Each worker normalizes its gradient by the tokens of its own batch, whereas fairseq's data-parallel training divides
    by the tokens of all workers. BLEU is sacreBLEU on detokenized text, with the tokenizer for the target language. The
    dictionaries come from :class:`TranslationData`.

    Args:
        architecture: a name that is registered with fairseq, such as ``transformer_vaswani_wmt_en_de_big``.
        optimizer: a function that builds the optimizer from parameters.
        schedule: a function ``schedule(optimizer, *, total_steps, steps_per_epoch)`` that builds a per-step
            learning-rate scheduler; None keeps the rate constant.
        settings: overrides of the architecture's hyperparameters, such as ``{"dropout": 0.1}``.
        label_smoothing: the probability mass that is spread over all tokens.
        generation: fields of fairseq's ``GenerationConfig`` for the test.
        val_beam: the beam size for ``val/bleu``, 1 for greedy search; None skips BLEU in validation.

    Raises:
        ValueError: if the architecture, or a key of ``settings`` or ``generation``, is unknown to fairseq.

    Example:
        >>> model = Translation("transformer_iwslt_de_en", torch.optim.Adam, settings={"dropout": 0.3})
        >>> model = Translation.load_from_checkpoint("last.ckpt", optimizer=torch.optim.Adam)
    """

    _loss_unit = math.log(2)  # a bit, in the nats that training_step returns

    def __init__(
        self,
        architecture: str,
        optimizer: Callable[..., torch.optim.Optimizer],
        schedule: Callable[..., Any] | None = None,
        settings: Mapping[str, Any] | None = None,
        label_smoothing: float = 0.1,
        generation: Mapping[str, Any] | None = None,
        val_beam: int | None = 1,
    ) -> None:
        super().__init__()
        self.save_hyperparameters(ignore=["optimizer", "schedule"], logger=False)
        self.architecture = architecture
        self.optimizer = optimizer
        self.schedule = schedule
        self.settings = dict(settings or {})
        self.label_smoothing = label_smoothing
        self.generation = dict(generation or {})
        self.val_beam = val_beam
        evaluated = [f"{split}/{name}" for split in ("val", "test") for name in ("loss", "nll", "perplexity")]
        self.logged_metrics = ["train/loss", *evaluated, "test/bleu", *(["val/bleu"] if val_beam else [])]
        if architecture not in ARCH_MODEL_REGISTRY:
            known = ", ".join(sorted(name for name in ARCH_MODEL_REGISTRY if name.startswith("transformer")))
            raise ValueError(f"fairseq knows no architecture {architecture!r}. Transformers that it knows: {known}.")
        check_names("generation", self.generation, {field.name for field in fields(GenerationConfig)})
        parser = ArgumentParser()
        ARCH_MODEL_REGISTRY[architecture].add_args(parser)
        check_names("settings", self.settings, {action.dest for action in parser._actions})
        self.network: torch.nn.Module | None = None
        self._codes: str | None = None

    # Model and optimizer ----------------------------------------------------------------------------------------------

    def configure_model(self) -> None:
        """Build the network once the dictionaries are known, before the strategy asks for parameters."""
        if self.network is None and self._trainer is not None:
            self._build(self.data.task)
            self._codes = _codes_of(self.data.task)

    @property
    def data(self) -> TranslationData:
        """The Trainer's data module."""
        data = getattr(self.trainer, "datamodule", None)
        if not isinstance(data, TranslationData):
            raise TypeError(
                "Translation needs the dictionaries of its data: fit(model, datamodule=TranslationData(...))."
            )
        return data

    def _build(self, task: TranslationTask) -> None:
        self.task = task
        self.network = task.build_model(Namespace(arch=self.architecture, **self.settings))
        self.criterion = LabelSmoothedCrossEntropyCriterion(
            task, sentence_avg=False, label_smoothing=self.label_smoothing
        )

    def configure_optimizers(self) -> Any:
        """Return the optimizer and a schedule that spans the whole run."""
        hidden = (p for name, p in self.named_parameters() if ".layers." in name)
        optimizer = optimizer_of(self.optimizer, self, hidden)
        if self.schedule is None:
            return optimizer
        return scheduled(self.trainer, optimizer, self.schedule)

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Save the dictionaries, which the embeddings depend on, and the BPE codes, which an export needs."""
        checkpoint["dictionaries"] = dictionary_texts(self.task)
        checkpoint["bpe_codes"] = self._codes
        checkpoint["languages"] = {"source": self.task.cfg.source_lang, "target": self.task.cfg.target_lang}

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Build the network for ``load_from_checkpoint``, or check that the data have the checkpoint's dictionaries."""
        texts, languages = checkpoint["dictionaries"], checkpoint["languages"]
        if self.network is None:
            source, target = (Dictionary.load(StringIO(_loadable(texts[side]))) for side in ("source", "target"))
            config = translation_config("", languages["source"], languages["target"])
            self._build(TranslationTask(config, source, target))
            self._codes = checkpoint.get("bpe_codes")
        elif texts != dictionary_texts(self.task):
            raise ValueError(f"The checkpoint was trained with other dictionaries than those in {self.data.folder}.")

    # Steps ------------------------------------------------------------------------------------------------------------

    def training_step(self, batch: dict[str, Any], batch_idx: int) -> Tensor:
        """Return the loss per token of this worker's batch."""
        loss, tokens, _ = self.criterion(self.network, batch)
        loss = loss / tokens
        self.log("train/loss", loss.detach() / self._loss_unit, batch_size=tokens, prog_bar=True)
        return loss

    def on_validation_epoch_start(self) -> None:
        """Reset the accumulated losses and translations."""
        self._sums = torch.zeros(3, dtype=torch.float64, device=self.device)
        self._translations: list[tuple[int, str]] = []

    on_test_epoch_start = on_validation_epoch_start

    def validation_step(self, batch: dict[str, Any], batch_idx: int) -> None:
        """Accumulate the loss, and translate with ``val_beam`` if it is set."""
        self._evaluate(batch, {"beam": self.val_beam} if self.val_beam else None)

    def test_step(self, batch: dict[str, Any], batch_idx: int) -> None:
        """Accumulate the loss, and translate with beam search."""
        self._evaluate(batch, {})

    def _evaluate(self, batch: dict[str, Any], generation: dict[str, Any] | None) -> None:
        if not batch:  # this worker's shard is shorter than others'
            return
        _, tokens, logged = self.criterion(self.network, batch)
        self._sums += torch.stack([logged["loss"], logged["nll_loss"], logged["loss"].new_tensor(tokens)]).double()
        if generation is None:
            return
        if logged["loss"].isfinite():
            texts = [self.data.decode(best) for best in self.translate(batch, **generation)]
        else:  # the model has diverged, and fairseq's beam search would fail an assertion
            texts = [""] * len(batch["id"])
        self._translations += zip(batch["id"].tolist(), texts, strict=True)

    def translate(self, batch: dict[str, Any], **generation: Any) -> list[Tensor]:
        """Return the best hypothesis for each sentence of a batch.

        Args:
            batch: a batch of :class:`TranslationData`.
            generation: overrides of ``self.generation``.

        Returns:
            One CPU tensor of tokens per sentence.
        """
        # Rebuilt for each batch: as an attribute it would become a submodule and be saved in checkpoints.
        generator = self.task.build_generator([self.network], Namespace(**self.generation | generation))
        found = self.task.inference_step(generator, [self.network], batch)
        return [hypotheses[0]["tokens"].int().cpu() for hypotheses in found]

    def on_validation_epoch_end(self) -> None:
        """Log the losses and BLEU over the shards of all workers."""
        self._log_evaluation("val", "valid")

    def on_test_epoch_end(self) -> None:
        """Log the losses and BLEU over the shards of all workers."""
        self._log_evaluation("test", "test")

    def _log_evaluation(self, name: str, split: str) -> None:
        loss, nll, tokens = self.trainer.strategy.reduce(self._sums, reduce_op="sum").tolist()
        logged = {"loss": loss / tokens / self._loss_unit, "nll": nll / tokens / self._loss_unit}
        logged["perplexity"] = torch.tensor(logged["nll"], dtype=torch.float64).exp2().item()  # inf if diverged
        if name == "test" or self.val_beam:
            logged["bleu"] = self._bleu(split)
        values = {f"{name}/{key}": value for key, value in logged.items()}
        self.log_dict(values, prog_bar=name == "val", sync_dist=True)  # equal on all ranks; avoids a warning

    def _bleu(self, split: str) -> float:
        """Collective: return BLEU over all workers' translations, which ``limit_*_batches`` may make a subset."""
        translations = dict(gather(self._translations))
        references = self.data.references(split)
        chosen = sorted(translations)
        return corpus_bleu([translations[i] for i in chosen], [references[i] for i in chosen], self.data.target)


def check_names(argument: str, given: Mapping[str, Any], known: set[str]) -> None:
    """Raise a ValueError for keys that fairseq would silently ignore."""
    unknown = sorted(set(given) - known)
    if unknown:
        close = sorted({match for name in unknown for match in get_close_matches(name, known)})
        hint = f" Did you mean {', '.join(close)}?" if close else ""
        raise ValueError(f"fairseq knows no {', '.join(unknown)} among its {argument}.{hint}")


def gather(items: list[Any]) -> list[Any]:
    """Collective: all-gather and concatenate the items of all workers."""
    if not (dist.is_available() and dist.is_initialized()):
        return items
    everyone: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(everyone, items)
    return [item for worker in everyone for item in worker]


def dictionary_texts(task: TranslationTask) -> dict[str, str]:
    """Return the dictionaries in fairseq's file format."""
    texts = {"source": StringIO(), "target": StringIO()}
    task.source_dictionary.save(texts["source"])
    task.target_dictionary.save(texts["target"])
    return {side: text.getvalue() for side, text in texts.items()}


def _loadable(dictionary: str) -> str:
    """Return a saved dictionary with the flags on repeated entries that fairseq requires, but does not write."""
    seen, lines = set(Dictionary().symbols), []
    for line in dictionary.removesuffix("\n").split("\n"):
        symbol = line.rpartition(" ")[0]
        lines.append(f"{line} #fairseq:overwrite\n" if symbol in seen else f"{line}\n")
        seen.add(symbol)
    return "".join(lines)


def _codes_of(task: TranslationTask) -> str | None:
    """Return the BPE codes in a task's folder; None unless the recipes have learned them."""
    path = Path(task.cfg.data, "codes")
    return path.read_text(encoding="utf-8") if path.is_file() else None
