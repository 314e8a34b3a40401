"""The commands ``fairseq-train`` and ``fairseq-generate``, each run through its entry point."""

import re
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any
from unittest.mock import patch

import torch

from benchmarks.parity import fairseq_setup  # isort: skip
import fairseq_cli.generate
import fairseq_cli.train
import sacrebleu
import sacremoses
from fairseq.data.iterators import EpochBatchIterator
from fairseq.trainer import Trainer

from benchmarks.parity import recipe, with_fairscale
from benchmarks.parity.conventions import Convention
from benchmarks.parity.runs import Run
from benchmarks.parity.tasks import Translation
from recipes import evaluate

TRAINING = """
    --arch transformer_vaswani_wmt_en_de_big --share-all-embeddings
    --optimizer adam --adam-betas (0.9,0.98) --clip-norm 0.0
    --lr 0.001 --lr-scheduler inverse_sqrt --warmup-updates 4000 --warmup-init-lr 1e-07
    --dropout 0.3 --weight-decay 0.0 --criterion label_smoothed_cross_entropy --label-smoothing 0.1
"""
GENERATION = "--beam 4 --lenpen 0.6 --remove-bpe"
"""The flags of fairseq's example ``scaling_nmt``, with its learning rate for large batches."""

EPSILON = 1e-8
"""The default of ``--adam-eps``."""


def train(rank: int, run: Run[Translation], flags: str, slowmo_frequency: int = 48) -> dict[str, float]:
    """Run ``fairseq-train`` with further flags, and return the last validation loss that it has logged.

    It has no flag for ``slowmo_frequency``, which is FairScale's argument.
    """
    fairseq_setup.restore_configs()
    fairseq_setup.make_comparable()
    torch.norm = partial(_norm_in_own_type, torch.norm)
    if "--ddp-backend slowmo" in flags:
        wrapper = partial(with_fairscale.wrapper_class(run.aligned), slowmo_frequency=slowmo_frequency)
        sys.modules["fairseq.models.distributed_fairseq_model"].SlowMoDistributedDataParallel = wrapper
    if Convention.LAST_BATCHES in run.aligned:
        _drop_last_batches()
    _follow_updates(rank, run)

    losses: list[float] = []
    validate = fairseq_cli.train.validate

    def recorded_validation(*arguments: Any) -> list[float]:
        found = validate(*arguments)
        losses.extend(found)
        return found

    fairseq_cli.train.validate = recorded_validation
    sys.argv[1:] = [str(run.data), *TRAINING.split(), *_task_flags(rank, run), *flags.split()]
    fairseq_cli.train.cli_main()
    return {"their_val_loss": losses[-1]}


def _task_flags(rank: int, run: Run[Translation]) -> list[str]:
    """Return the flags that shrink the example to a task, and that make this process one of its ranks."""
    task = run.task
    values = task.sizes() | {
        "max_update": task.steps,
        "update_freq": task.accumulate,
        "max_tokens": task.max_tokens,
        "max_tokens_valid": 4096,  # one batch: fairseq would omit a last one that is no multiple of 8 sentences
        "num_workers": 0,
        "save_dir": run.folder,
        "distributed_backend": "gloo",
        "distributed_init_method": f"file://{run.folder}/store",
        "distributed_world_size": task.processes,
        "distributed_rank": rank,
    }
    if task.warmup_steps is not None:
        values["warmup_updates"] = task.warmup_steps
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in values.items()]
    return [*flags, "--cpu", "--no-save", "--no-progress-bar", "--distributed-no-spawn"]


def _norm_in_own_type(norm: Any, x: torch.Tensor, *arguments: Any, dtype: Any = None, **options: Any) -> torch.Tensor:
    """Return a norm without fairseq's cast to float32, which torch refuses for float64. It is only logged."""
    return norm(x, *arguments, **options)


def _drop_last_batches() -> None:
    """End each shuffled epoch after the last round in which all ranks have a batch."""
    ordered_batches = EpochBatchIterator.ordered_batches

    def whole_rounds(iterator: Any, epoch: int, fix_batches_to_gpus: bool, shuffle: bool) -> Sequence[Any]:
        batches = ordered_batches(iterator, epoch, fix_batches_to_gpus, shuffle)
        return batches[: len(iterator.frozen_batches) // iterator.num_shards] if shuffle else batches

    EpochBatchIterator.ordered_batches = whole_rounds


def _follow_updates(rank: int, run: Run[Translation]) -> None:
    """Record the weights before each update, and align the conventions that apply to it."""
    recorder, train_step = run.recorder(rank), Trainer.train_step

    def followed(trainer: Any, batches: list[Any]) -> Any:
        recorder.before_update(trainer.model.parameters())
        if Convention.EPSILON in run.aligned:
            (group,) = trainer.optimizer.param_groups
            group["eps"] = EPSILON * (1 - group["betas"][1] ** recorder.updates) ** 0.5
        forward = trainer.criterion.forward

        def weighted(*arguments: Any) -> tuple[torch.Tensor, float, dict[str, Any]]:
            loss, size, logged = forward(*arguments)  # fairseq divides the summed loss by the summed size
            if Convention.TOKENS in run.aligned:
                loss, size = loss / size, 1
            if Convention.SHORT_UPDATE in run.aligned:
                size *= run.task.accumulate / len(batches)
            return loss, size, logged

        with patch.object(trainer.criterion, "forward", weighted):
            return train_step(trainer, batches)

    Trainer.train_step = followed


def generate(rank: int, run: Run[Translation]) -> tuple[list[str], float]:
    """Export our trained model, and return the translations of ``fairseq-generate`` with their sacreBLEU score."""
    fairseq_setup.make_comparable()
    exported = run.folder / "exported"
    evaluate.main([str(recipe.result_folder(run)), "--export", str(exported)])

    fairseq_setup.restore_configs()
    files = [str(run.data), f"--path={exported / 'model.pt'}", f"--results-path={run.folder}"]
    sys.argv[1:] = [*files, *GENERATION.split(), "--cpu", "--num-workers=0"]
    fairseq_cli.generate.cli_main()

    output = (run.folder / "generate-test.txt").read_text(encoding="utf-8")
    by_index = {int(index): text for index, text in re.findall(r"^D-(\d+)\t.*\t(.*)$", output, re.MULTILINE)}
    moses = sacremoses.MosesDetokenizer("de")
    translations = [moses.detokenize(by_index[index].split()) for index in sorted(by_index)]
    references = (run.data / "test.de").read_text(encoding="utf-8").splitlines()
    return translations, sacrebleu.corpus_bleu(translations, [references]).score
