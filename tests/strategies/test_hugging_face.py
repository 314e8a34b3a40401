"""What ``SlowMoCallback`` leaves behind when an exception ends the Trainer of transformers."""

from functools import partial

import pytest

from lightning_slowmo import LocalSGD, SlowMoCallback
from tests.harness import run_trainers
from tests.strategies.hugging_face_fits import Network, needs_transformers, trainer_of
from tests.strategies.models import numbers

pytestmark = [pytest.mark.processes, needs_transformers]

EVENTS = "on_epoch_begin", "on_step_end", "on_evaluate", "on_train_end"


def interrupting(event):
    import transformers

    def interrupt(*_, **__):
        raise KeyboardInterrupt

    return type("Interrupting", (transformers.TrainerCallback,), {event: interrupt})()


def train_with_ddp(model, folder):
    model.load_state_dict(Network().state_dict())
    vars(model).pop("_is_accelerate_prepared", None)
    trainer_of(model, folder).train()
    return numbers(model)


def train_with_ddp_after_exceptions(rank, folder):
    """Return the events after which an exception has left a trace, for local steps and for the quantized hook."""
    expected, traces = train_with_ddp(Network(), folder), []
    for algorithm in (LocalSGD(sync_every=3), "quantized"):
        for event in EVENTS:
            model, callback = Network(), SlowMoCallback(algorithm)
            trainer = trainer_of(model, folder, interrupting(event), callback, eval_on_start=event == "on_evaluate")
            with pytest.raises(KeyboardInterrupt):
                trainer.train()
            patched = [name for name in ("training_step", "_evaluate") if name in vars(trainer)]
            is_hooked = callback._hooked and not all(hook._closed for hook in callback._hooked.hooks)
            counts_locally = not trainer.args.average_tokens_across_devices
            del trainer
            if patched or is_hooked or counts_locally or train_with_ddp(model, folder) != expected:
                traces.append((algorithm, event))
    return traces


def test_a_model_trains_with_ddp_after_an_exception_as_a_new_one_does(tmp_path):
    assert run_trainers(2, train_with_ddp_after_exceptions, tmp_path) == [[], []]


def survive_exceptions(rank, folder):
    """Return the models after finish() has followed an exception, and with and without one that a subclass catches."""
    import transformers

    class Catching(transformers.Trainer):
        def _maybe_log_save_evaluate(self, *args, **kwargs):
            with pytest.raises(KeyboardInterrupt):
                self._evaluate(None, None)

        def evaluate(self, *_, **__):
            raise KeyboardInterrupt

    models, callback = [Network() for _ in range(3)], SlowMoCallback(LocalSGD(sync_every=3))
    with pytest.raises(KeyboardInterrupt):
        trainer_of(models[0], folder, callback, interrupting("on_step_end")).train()
    callback.finish()
    for model, kind in zip(models[1:], (Catching, None), strict=True):
        trainer_of(model, folder, SlowMoCallback(LocalSGD(sync_every=3)), kind=kind).train()
    return [numbers(model) for model in models]


def test_finish_still_averages_after_an_exception_and_a_caught_one_changes_nothing(tmp_path):
    first, second = run_trainers(2, survive_exceptions, tmp_path)
    assert first == second
    finished, caught, undisturbed = first
    assert finished != numbers(Network())
    assert caught == undisturbed


def train_beside_a_callback_that_replaces_a_method(rank, folder, algorithm):
    """Return the calls of a replaced ``training_step`` and whether it stays, if its callback deletes it and if not."""
    import transformers

    class Counting(transformers.TrainerCallback):
        def __init__(self, deletes):
            self.deletes, self.calls = deletes, 0

        def training_step(self, *args, **kwargs):
            self.calls += 1
            return transformers.Trainer.training_step(trainer, *args, **kwargs)

        def on_epoch_begin(self, *_, **__):
            trainer.training_step = self.training_step

        def on_epoch_end(self, *_, **__):
            if self.deletes:
                del trainer.training_step

    found = []
    for counting in (Counting(deletes=True), Counting(deletes=False)):
        trainer = trainer_of(Network(), folder, counting, SlowMoCallback(algorithm))
        trainer.train()
        found.append((counting.calls, trainer.training_step == counting.training_step))
    return found


@pytest.mark.parametrize("algorithm", ["quantized", "local_sgd"])
def test_a_method_that_another_callback_replaces_or_deletes_stays_as_that_callback_left_it(algorithm, tmp_path):
    found = run_trainers(2, train_beside_a_callback_that_replaces_a_method, tmp_path, algorithm)
    assert found == [[(4, False), (4, True)]] * 2


class TokenNetwork(Network):
    """Divides its loss by the Trainer's count of tokens, as language models do."""

    def forward(self, x, labels, num_items_in_batch=None, **_):
        return {"loss": (self.layer(x) - labels).square().sum() / num_items_in_batch}


def losses_with_replaced_methods(rank, folder):
    """Return the training loss with the Trainer's own methods, and after a callback has replaced some by equal ones."""
    import transformers

    class Replacing(transformers.TrainerCallback):
        def __init__(self, names):
            self.names = names

        def on_epoch_begin(self, *_, **__):
            for name in self.names:
                setattr(trainer, name, partial(getattr(transformers.Trainer, name), trainer))

    losses = []
    for names in ([], ["training_step"], ["training_step", "compute_loss"], ["get_batch_samples"]):
        trainer = trainer_of(TokenNetwork(), folder, Replacing(names), SlowMoCallback("local_sgd"))
        losses.append(trainer.train().training_loss)
    return losses


def test_replaced_methods_of_the_trainer_do_not_scale_the_loss_by_the_number_of_workers(tmp_path):
    for original, *replaced in run_trainers(2, losses_with_replaced_methods, tmp_path):
        assert replaced == [original] * 3
