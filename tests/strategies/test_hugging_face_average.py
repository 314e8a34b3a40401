"""What leaves the Trainer of transformers is the average, in any order of the callbacks."""

from pathlib import Path

import pytest
import torch

from lightning_slowmo import SlowMoCallback
from tests.engine.merging import Merging
from tests.harness import run_trainers
from tests.strategies.hugging_face_fits import Network, needs_transformers, trainer_of
from tests.strategies.models import numbers

pytestmark = [pytest.mark.processes, needs_transformers]


def saved(folder, step):
    from safetensors.torch import load_file

    torch.distributed.barrier()
    (model := Network()).load_state_dict(load_file(f"{folder}/checkpoint-{step}/model.safetensors"))
    return numbers(model)


def train(rank, folder):
    import transformers

    class Asking(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_save |= state.global_step == 2
            control.should_training_stop |= state.global_step == 7

        def on_log(self, args, state, control, **_):
            control.should_save |= state.global_step == 3

        def on_save(self, args, state, control, model, **_):
            seen.append(numbers(model))

        def on_epoch_end(self, *_, model, **__):
            seen.append(numbers(model))

        on_train_end = on_epoch_end

    class Alone(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_save |= (state.global_step, rank) == (2, 0)

    def stop_early(folder, order, strategy):
        scores = iter([1.0, 2.0, 0.0, 0.0, 0.0, 0.0])
        callbacks = [transformers.EarlyStoppingCallback(1), SlowMoCallback("lean", sync_every=5)][::order]
        options = {"eval_strategy": strategy, "eval_steps": 3, "save_steps": 3, "metric_for_best_model": "score"}
        trainer = trainer_of(Network(), folder, *callbacks, max_steps=24, **options)
        trainer.args.save_strategy, trainer.args.load_best_model_at_end = trainer.args.eval_strategy, True
        trainer.compute_metrics = lambda _: {"score": next(scores)}
        trainer.model.register_forward_hook(lambda _, __, output: output | {"logits": torch.zeros(8, 1)})
        steps = trainer.train().global_step
        return steps, numbers(trainer.model) == saved(folder, steps * 2 // 3)

    found = []
    for order in (1, -1):
        seen, own = [], f"{folder}/{order}"
        callbacks = [Asking(), SlowMoCallback(sync_every=5)][::order]
        steps = trainer_of(Network(), own, *callbacks, max_steps=12, logging_steps=3).train().global_step
        stops = [stop_early(f"{own}/{strategy}", order, strategy) for strategy in ("steps", "epoch")]
        found.append({"steps": steps, "seen": seen, "saved": [saved(own, 2), saved(own, 3)], "stops": stops})
    trainer_of(Network(), f"{folder}/alone", SlowMoCallback(sync_every=5), Alone(), max_steps=8).train()
    (written,) = Path(folder).glob("alone/checkpoint-*")
    assert written.name in ("checkpoint-3", "checkpoint-4", "checkpoint-5")  # by the next sync
    model = Network()
    model.layer = Merging(64, 64)
    trainer_of(model, folder, SlowMoCallback(sync_every=4), max_steps=9, eval_strategy="steps", eval_steps=2).train()
    return found, model.layer.damage()


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    return run_trainers(2, train, str(tmp_path_factory.mktemp("average")))


def test_checkpoints_and_exports_are_the_same_on_all_ranks_and_in_both_orders(ranks):
    (first, _), (second, _) = ranks
    assert first[0] == first[1] == second[0] == second[1]
    assert first[0]["steps"] == 7


def test_early_stopping_stops_at_its_step_with_the_best_checkpoint(ranks):
    for found in ranks[0][0]:
        assert found["stops"] == [(9, True), (12, True)]


def test_evaluating_a_layer_that_merges_its_adapter_keeps_its_frozen_weights(ranks):
    assert max(damage for _, damage in ranks) < 1e-5
