"""The same algorithms in other loops: plain ones with and without DDP, Fabric, and Hugging Face's Trainer."""

import copy
import os
import pickle
import signal
import time
import warnings
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
import torch
from lightning.fabric import Fabric
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo import (
    AllReduce,
    DiLoCo,
    Engine,
    Gossip,
    LocalSGD,
    SketchedSGD,
    SlowMo,
    SlowMoCallback,
    SlowMoFabricStrategy,
    SlowMoStrategy,
    Stages,
    Workers,
    local_steps,
)
from tests.harness import run, run_trainers
from tests.on_workers import simulate
from tests.strategies.models import Regression, data, distance, numbers, trainer

pytestmark = pytest.mark.processes

SYNC_EVERY, EPOCHS = 3, 2  # of 8 batches each


def batches(rank, count=EPOCHS):
    return [batch for _ in range(count) for batch in data(rank)]


# Plain loops ----------------------------------------------------------------------------------------------------------

PLAIN = {
    "slowmo": SlowMo(sync_every=SYNC_EVERY),
    "diloco, overlapped": DiLoCo(sync_every=6, overlap=1),
    "gossip": Gossip(),
    "gradients": AllReduce(),
}


def backward(model, optimizer, inputs, targets):
    optimizer.zero_grad()
    nn.functional.mse_loss(model(inputs.double()), targets.double()).backward()


def prepare(seed=1):
    module = Regression(momentum=0.9, batch_norm=True, seed=seed).double()
    return module.net, module.configure_optimizers()


def in_ddp(model):
    return torch.compile(DistributedDataParallel(model), backend="eager")


def in_static_ddp(model):
    return DistributedDataParallel(model, static_graph=True)


def train_plainly(rank):
    results = {}
    for name, algorithm in PLAIN.items():
        model, optimizer = prepare()
        workers = Workers.from_world()
        engine = Engine(algorithm, [optimizer], workers, module=model)
        for batch in batches(rank):
            backward(model, optimizer, *batch)
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        engine.finish()
        workers.close()
        results[name] = [numbers(model)]
        for wrap in (lambda bare: bare, in_ddp if name == next(iter(PLAIN)) else in_static_ddp):
            model, optimizer = prepare(seed=1 + rank)  # all begin with worker 0's
            wrapped = wrap(model)
            with local_steps(wrapped, optimizer, algorithm):
                for batch in batches(rank):
                    backward(wrapped, optimizer, *batch)
                    optimizer.step()
            results[name].append(numbers(model))
        for batch in batches(rank, 1):  # DDP averages gradients again
            backward(wrapped, optimizer, *batch)
            optimizer.step()
        results[name].append([p.tolist() for p in model.parameters()])
    return results


def train_with_consensus(rank):
    """Look at the mean in the middle, and not; then let worker 0 end first."""
    results = []
    for look in (True, False):
        model, optimizer = prepare()
        with local_steps(model, optimizer, SlowMo(sync_every=SYNC_EVERY)) as steps:
            for index, batch in enumerate(batches(rank)):
                backward(model, optimizer, *batch)
                optimizer.step()
                if look and index == 7:
                    own = numbers(model)
                    with steps.consensus():
                        results.append(numbers(model))
                    assert numbers(model) == own != results[0]
        results.append(numbers(model))
    model, optimizer = prepare()
    with local_steps(model, optimizer, SlowMo(sync_every=SYNC_EVERY)) as steps:
        for batch in batches(rank)[: (5, 16)[rank]]:
            backward(model, optimizer, *batch)
            optimizer.step()
    return *results, numbers(model), steps.report.count


@pytest.fixture(scope="module")
def plain():
    return run(2, train_plainly)


@pytest.mark.parametrize("name", PLAIN)
def test_local_steps_trains_as_explicit_calls_of_the_engine(plain, name):
    for expected, bare, wrapped, with_ddp in (results[name] for results in plain):
        assert expected == plain[0][name][0]
        assert distance(bare, expected) < 1e-12
        assert distance(wrapped, expected) < 1e-12
        assert with_ddp == plain[0][name][3]


@pytest.mark.parametrize("way", ["closure", "closure=", "two optimizers"])
@pytest.mark.parametrize("algorithm", [AllReduce(), SketchedSGD(k=4, columns=8, uncompressed_below=5)], ids=repr)
def test_gradients_are_exchanged_once_however_an_optimizer_is_called(algorithm, way):
    def train(workers, in_a_loop=False):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 1)).double()
        parts = [model[0], model[2]] if way == "two optimizers" else [model]
        optimizers = [torch.optim.SGD(part.parameters(), 0.05) for part in parts]
        engine = Engine(algorithm, optimizers, workers, model) if in_a_loop else None
        with nullcontext() if engine else local_steps(model, optimizers, algorithm, workers):
            for batch in batches(workers.rank):

                def closure(batch=batch):
                    backward(model, optimizers[0], *batch)
                    return 0.0

                if way == "closure" and not engine:
                    optimizers[0].step(closure)
                elif way == "closure=" and not engine:
                    optimizers[0].step(closure=closure)
                else:
                    model.zero_grad()
                    closure()
                    if engine:
                        engine.after_backward()
                    for index, optimizer in enumerate(optimizers):
                        optimizer.step()
                        if engine:
                            engine.after_step(index)
        return numbers(model)

    assert distance(simulate(2, train)[0], simulate(2, partial(train, in_a_loop=True))[0]) < 1e-12


def test_a_model_can_be_copied_and_pickled_during_training():
    model, optimizer = prepare()
    with local_steps(model, optimizer, SlowMo(sync_every=1)) as steps:
        backward(model, optimizer, *batches(0)[0])
        optimizer.step()
        copies = [copy.deepcopy(model), pickle.loads(pickle.dumps(model))]
        for other in copies:
            assert numbers(other) == numbers(model)
            other(batches(0)[0][0].double())
        assert steps.engine.runtimes[0].outer_step_due  # a copy's forward pass does not drive the engine
    pickle.dumps(copies)


class Deaf(torch.optim.Optimizer):
    """Calls no closure, as many optimizers that people write."""

    @torch.no_grad()
    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            p.sub_(p.grad, alpha=0.05)


def test_a_closure_that_the_optimizer_ignores_does_not_change_training():
    def train(workers, *closure):
        model = prepare()[0]
        optimizer = Deaf(model.parameters(), {})
        with local_steps(model, optimizer, SlowMo(sync_every=SYNC_EVERY), workers):
            for batch in batches(workers.rank):
                backward(model, optimizer, *batch)
                optimizer.step(*closure)
        return numbers(model)

    assert simulate(2, lambda workers: train(workers, lambda: 0.0)) == simulate(2, train)


def test_consensus_does_not_change_training_and_workers_may_take_unequal_steps():
    first, second = run(2, train_with_consensus)
    assert first == second
    _, looked, trained, _, syncs = first
    assert looked == trained
    assert syncs == 16 // SYNC_EVERY


# Fabric ---------------------------------------------------------------------------------------------------------------


def launched(strategy, size=2, **options):
    fabric = Fabric(accelerator="cpu", devices=size, strategy=strategy, **options)
    fabric.launch()
    return fabric


def setup(fabric, **arguments):
    """A model, its optimizer and its scheduler; arguments as of :class:`Regression`."""
    module = Regression(**arguments)
    configured = module.configure_optimizers()
    if not isinstance(configured, dict):
        return *fabric.setup(module.net, configured), None
    return *fabric.setup(module.net, configured["optimizer"]), configured["lr_scheduler"]["scheduler"]


def loop(fabric, batches, model, optimizer, scheduler=None, accumulate=1, clip=None):
    for index, (inputs, targets) in enumerate(batches):
        waits = (index + 1) % accumulate != 0
        with fabric.no_backward_sync(model, enabled=waits):
            fabric.backward(nn.functional.mse_loss(model(inputs), targets) / accumulate)
        if waits:
            continue
        if clip is not None:
            fabric.clip_gradients(model, optimizer, max_norm=clip)
        optimizer.step()
        if scheduler is not None:
            scheduler.step()
        optimizer.zero_grad()


TWINS = {
    # name: (algorithm, precision, loop's options, the Trainer's, the model's)
    "by name": ("slowmo", None, {}, {}, {"momentum": 0.5}),
    "adam, a scheduler": (SlowMo(sync_every=SYNC_EVERY), None, {}, {}, {"adam": True, "warm_up": 3}),
    "batch norm": (LocalSGD(SYNC_EVERY), None, {}, {}, {"batch_norm": True}),
    "accumulated and clipped": (
        *(SlowMo(sync_every=SYNC_EVERY), None),
        *({"accumulate": 2, "clip": 0.3}, {"accumulate_grad_batches": 2, "gradient_clip_val": 0.3}, {}),
    ),
    "gradients": (AllReduce(), "bf16-mixed", {}, {}, {"momentum": 0.5}),
}


def train_twins(rank, folder):
    results = {}
    for name, (algorithm, precision, options, theirs, arguments) in TWINS.items():
        fabric = launched(algorithm if name == "by name" else SlowMoFabricStrategy(algorithm), precision=precision)
        model, optimizer, scheduler = setup(fabric, **arguments)
        loop(fabric, batches(rank), model, optimizer, scheduler, **options)
        fabric.strategy.finish()
        twin = Regression(**arguments)
        fitting = trainer(2, SlowMoStrategy(algorithm), precision=precision, **theirs)
        fitting.fit(twin, data(rank))
        counts = fabric.strategy.report.count, fitting.strategy.report.count
        results[name] = numbers(model), numbers(twin.net), counts
    return results | {"resumed": resumed(rank, folder), "two models": train_two_models(rank)}


def objects(fabric, **arguments):
    model, optimizer, scheduler = setup(fabric, adam=True, warm_up=3, batch_norm=True, **arguments)
    return {"model": model, "optimizer": optimizer, "scheduler": scheduler}


def resumed(rank, folder):
    """Save after 8 of 16 steps, in the middle of a period, and go on: with the same objects, and with new ones."""
    found = {}
    fabric = launched(SlowMoFabricStrategy(SlowMo(sync_every=SYNC_EVERY)))
    state = objects(fabric)
    loop(fabric, batches(rank, 1), *state.values())
    own = numbers(state["model"])
    if rank == 0:
        with pytest.warns(UserWarning, match="models differ at the end of this process"):
            fabric.strategy._warn_if_unfinished()  # which runs when the process ends
    fabric.save(f"{folder}/middle.ckpt", state | {"step": 8})
    found["mean"] = numbers(state["model"])
    loop(fabric, batches(rank, 1), *state.values())
    fabric.strategy.finish()
    found["end"] = numbers(state["model"])

    fabric = launched(SlowMoFabricStrategy(SlowMo(sync_every=SYNC_EVERY)))
    state = objects(fabric, seed=2)
    assert fabric.load(f"{folder}/middle.ckpt", state) == {"step": 8}
    assert numbers(state["model"]) == own
    loop(fabric, batches(rank, 1), *state.values())
    fabric.strategy.finish()
    found["resumed end"] = numbers(state["model"])

    fabric = launched("ddp")
    state = objects(fabric, seed=2)
    fabric.load(f"{folder}/middle.ckpt", state)
    found["in ddp"] = numbers(state["model"].module)
    fabric.save(f"{folder}/ddp.ckpt", state)
    fabric = launched("slowmo")
    state = objects(fabric, seed=2)
    fabric.load(f"{folder}/ddp.ckpt", {"model": state["model"]})
    found["from ddp"] = numbers(state["model"])
    return found


class Both(nn.ModuleList):
    def forward(self, index, inputs):
        return self[index](inputs)


def train_two_models(rank):
    """Train two models that are set up one after the other, and one that holds both."""
    ends = []
    for apart in (True, False):
        fabric = launched(SlowMoFabricStrategy(SlowMo(sync_every=SYNC_EVERY)))
        nets = Both([Regression().net, Regression(seed=2).net])
        optimizers = [torch.optim.SGD(nets[0].parameters(), 0.05), torch.optim.Adam(nets[1].parameters(), 0.01)]
        if apart:
            models, optimizers = zip(*(fabric.setup(*pair) for pair in zip(nets, optimizers, strict=True)), strict=True)
        else:
            both, *optimizers = fabric.setup(nets, *optimizers)
            models = partial(both, 0), partial(both, 1)
        for step, (inputs, targets) in enumerate(batches(rank)):
            for model, optimizer in list(zip(models, optimizers, strict=True))[: 1 + step % 2]:
                fabric.backward(nn.functional.mse_loss(model(inputs), targets))
                optimizer.step()
                optimizer.zero_grad()
        fabric.strategy.finish()
        ends.append((numbers(nets), fabric.strategy.report.count))
    return ends


@pytest.fixture(scope="module")
def with_fabric(tmp_path_factory):
    return run_trainers(2, train_twins, str(tmp_path_factory.mktemp("fabric")))


@pytest.mark.parametrize("name", TWINS)
def test_fabric_trains_the_same_model_as_the_trainer(with_fabric, name):
    for results in with_fabric:
        fabric, fitted, (count, expected) = results[name]
        assert fabric == fitted == with_fabric[0][name][0]
        assert count == expected
        assert distance(fabric, numbers(Regression(**TWINS[name][4]).net)) > 1e-2


def test_fabric_resumes_in_the_middle_of_a_period_and_ddp_opens_its_checkpoints(with_fabric):
    for found in (results["resumed"] for results in with_fabric):
        assert found["resumed end"] == found["end"] == with_fabric[0]["resumed"]["end"]
        assert found["from ddp"] == found["in ddp"] == found["mean"] == with_fabric[0]["resumed"]["mean"]


def test_models_that_fabric_sets_up_separately_train_as_one(with_fabric):
    for results in with_fabric:
        apart, together = results["two models"]
        assert apart == together == with_fabric[0]["two models"][0]
        assert apart[1] == 16 // SYNC_EVERY + 8 // SYNC_EVERY


BY_EPOCH, SYNCS_BY_EPOCH = Stages({0: 1, 1: 4}, by="epoch"), 8 + 2
"""A schedule, and its syncs in two epochs of eight steps."""


def test_stages_by_epoch_follow_set_epoch_and_are_refused_without_it():
    def train(workers, sets_epoch):
        model, optimizer = prepare()
        with local_steps(model, optimizer, LocalSGD(BY_EPOCH), workers) as steps:
            for epoch in range(EPOCHS):
                if sets_epoch:
                    steps.set_epoch(epoch)
                for batch in data(workers.rank):
                    backward(model, optimizer, *batch)
                    optimizer.step()
        return steps.report.count

    assert simulate(2, partial(train, sets_epoch=True)) == [SYNCS_BY_EPOCH] * 2
    with pytest.raises(RuntimeError, match=r"does not know the epoch. Call steps.set_epoch\(epoch\)"):
        simulate(2, partial(train, sets_epoch=False))


def count_fabrics_syncs_by_epoch(rank):
    fabric = launched(SlowMoFabricStrategy(LocalSGD(BY_EPOCH)))
    objects = setup(fabric)
    for epoch in range(EPOCHS):
        fabric.strategy.set_epoch(epoch)
        loop(fabric, data(rank), *objects)
    fabric.strategy.finish()
    return fabric.strategy.report.count


def test_stages_by_epoch_follow_set_epoch_in_fabric():
    assert run_trainers(2, count_fabrics_syncs_by_epoch) == [SYNCS_BY_EPOCH] * 2


def train_with_optimizers(rank, folder):
    """Return the warnings and whether the workers stay equal, when Fabric gets none, one or both of two optimizers."""
    found = []
    for given in range(3):
        fabric, model = launched("slowmo"), nn.Linear(4, 1)
        optimizers = [torch.optim.SGD([parameter], lr=0.1) for parameter in model.parameters()]
        model = fabric.setup(model)
        optimizers[:given] = map(fabric.setup_optimizers, optimizers[:given])
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for _ in range(26):
                fabric.backward(model(torch.full((1, 4), 0.1 * rank)).square().mean())
                for optimizer in optimizers:
                    optimizer.step()
                    optimizer.zero_grad()
        is_equal = torch.equal(*fabric.all_gather(model.weight.detach()))
        fabric.save(f"{folder}/{given}.ckpt", {"model": model, "optimizer": optimizers[0]})
        found.append(([str(each.message) for each in caught if "optimizer" in str(each.message)], is_equal))
    return found


@pytest.mark.processes
def test_fabric_names_an_optimizer_that_it_has_not_been_given(tmp_path):
    none, one, both = run_trainers(2, train_with_optimizers, str(tmp_path))[0]
    assert [is_equal for _, is_equal in (none, one, both)] == [True, False, False]
    assert ["has not set up the optimizer SGD" in text for text in none[0]] == [True]
    assert not one[0] + both[0]


def train_on_two_levels(rank):
    algorithm = SlowMo(sync_every=SYNC_EVERY)
    fabric = launched(SlowMoFabricStrategy(algorithm, processes_per_worker=2), size=4)
    model, optimizer, _ = setup(fabric, batch_norm=True)
    loop(fabric, batches(rank, 1), model, optimizer, accumulate=2)
    own = [p.tolist() for p in model.parameters()]
    loop(fabric, batches(rank, 1), model, optimizer, accumulate=2)
    fabric.strategy.finish()
    module = Regression(batch_norm=True)
    strategy = SlowMoStrategy(algorithm, processes_per_worker=2)
    trainer(4, strategy, accumulate_grad_batches=2).fit(module, data(rank))
    return numbers(model), numbers(module.net), own


def test_hierarchical_fabric_trains_as_the_trainer():
    results = run_trainers(4, train_on_two_levels)
    assert results[0][2] == results[1][2] != results[2][2] == results[3][2]
    for end, fitted, _ in results:
        assert end == fitted


# Hugging Face's Trainer -----------------------------------------------------------------------------------------------


def train_language_model(rank, folder):
    import transformers

    transformers.utils.logging.set_verbosity_error()
    generator = torch.Generator().manual_seed(0)
    rows = torch.randint(16, (256, 8), generator=generator).cumsum(1) % 16
    rows = [{"input_ids": row, "labels": row} for row in rows]

    def train(*callbacks, resume=None, **options):
        sizes = {"vocab_size": 16, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
        transformers.set_seed(0)
        config = transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)
        options = {"max_steps": 10, "eval_strategy": "steps", "eval_steps": 5, "save_strategy": "no"} | options
        arguments = transformers.TrainingArguments(
            f"{folder}/run", per_device_train_batch_size=4, learning_rate=1e-2, use_cpu=True, disable_tqdm=True,
            report_to="none", **options,
        )  # fmt: skip
        trainer = transformers.Trainer(
            transformers.GPT2LMHeadModel(config), arguments, train_dataset=rows, eval_dataset=rows[:16],
            callbacks=list(callbacks),
        )  # fmt: skip
        given = arguments.average_tokens_across_devices
        trainer.train(resume_from_checkpoint=resume)
        assert arguments.average_tokens_across_devices == given
        losses = [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]
        return numbers(trainer.model), losses, trainer.evaluate()["eval_loss"]

    def slowmo():
        return SlowMoCallback(SlowMo(sync_every=3))

    class Preempted(transformers.TrainerCallback):
        """SIGTERM comes to one process after its fourth step."""

        def on_step_end(self, args, state, control, **_):
            if state.global_step == 4 and rank == 1:
                signal.getsignal(signal.SIGTERM).__self__.kill_wait = 0
                os.kill(os.getpid(), signal.SIGTERM)
                time.sleep(0.5)  # another thread notes it

    class Exporting(transformers.TrainerCallback):
        """Looks at the model when training ends, before SlowMoCallback does."""

        def on_train_end(self, args, state, control, model, **_):
            self.seen = numbers(model)

    class Gathering(transformers.TrainerCallback):
        """Runs a collective within each step, as trl's metrics do."""

        def on_step_begin(self, *_, **__):
            torch.distributed.all_reduce(torch.ones(1))

    for callbacks in ([], [Gathering()]):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            train(slowmo(), *callbacks, max_steps=5, eval_strategy="no")
        assert rank or sum("waited for one another" in str(each.message) for each in caught) == len(callbacks)
    by_epoch = SlowMoCallback(LocalSGD(BY_EPOCH))
    train(by_epoch, max_steps=16, gradient_accumulation_steps=4, eval_strategy="no")  # eight steps per epoch
    assert by_epoch.report.count == SYNCS_BY_EPOCH
    squeezed = SlowMoCallback("apmsqueeze")
    train(squeezed, max_steps=12, eval_strategy="no", optim="adamw_torch")
    assert squeezed.engine.runtimes[0].metrics() == {"sync/freeze_step": 3}  # a quarter of the run
    exporting = Exporting()
    train(Preempted(), slowmo(), enable_jit_checkpoint=True)
    written = [path.parent.name for path in Path(folder).glob("run/*/slowmo.state")]
    saved = {"save_strategy": "steps", "save_steps": 5, "gradient_accumulation_steps": 2}
    results = {
        "ddp": train(max_grad_norm=0),
        "allreduce": train(SlowMoCallback("allreduce"), max_grad_norm=0),
        "whole": train(exporting, slowmo(), **saved),
        "resumed": train(slowmo(), **saved, resume=f"{folder}/run/checkpoint-5"),
    }
    assert exporting.seen == results["whole"][0]
    return results, written


def test_hugging_faces_trainer_trains_evaluates_and_resumes(tmp_path):
    pytest.importorskip("transformers")
    pytest.importorskip("accelerate")
    results = run_trainers(2, train_language_model, str(tmp_path))
    for found, written in results:
        assert written == ["checkpoint-5"]  # at the evaluation, where all hear of it
        assert distance(found["allreduce"][0], found["ddp"][0]) < 1e-5
        assert found["whole"] == found["resumed"]
        for name, (weights, losses, loss) in found.items():
            assert weights == results[0][0][name][0]
            assert losses[-1] == loss < losses[0]


def train_on_a_stream(folder, max_steps, dispatch):
    """Evaluate, then train on a stream of five batches per worker; return the steps, the weights and the warnings."""
    import transformers

    transformers.utils.logging.set_verbosity_error()
    rows = torch.randint(16, (40, 8), generator=torch.Generator().manual_seed(0))
    rows = [{"input_ids": row, "labels": row} for row in rows]

    class Stream(torch.utils.data.IterableDataset):
        remaining = iter(rows)

        def __iter__(self):
            yield from self.remaining

    class Limit(transformers.TrainerCallback):
        epochs = 0

        def on_epoch_begin(self, *_, **__):
            self.epochs += 1
            assert self.epochs < 5, "training does not end"

    config = transformers.GPT2Config(vocab_size=16, n_positions=8, n_embd=16, n_layer=1, n_head=2)
    arguments = transformers.TrainingArguments(
        folder, per_device_train_batch_size=4, max_steps=max_steps, use_cpu=True, disable_tqdm=True, report_to="none",
        save_strategy="no", accelerator_config={"dispatch_batches": dispatch},
    )  # fmt: skip
    trainer = transformers.Trainer(
        transformers.GPT2LMHeadModel(config), arguments, train_dataset=Stream(), eval_dataset=rows[:8],
        callbacks=[Limit(), SlowMoCallback(SlowMo(sync_every=3))],
    )  # fmt: skip
    trainer.evaluate()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.train()
    return trainer.state.global_step, numbers(trainer.model), " ".join(str(warning.message) for warning in caught)


def train_on_streams(_, folder):
    return train_on_a_stream(folder, 100, dispatch=False), train_on_a_stream(folder, 4, dispatch=None)


@pytest.mark.slow
def test_hugging_faces_trainer_ends_with_its_stream_and_warns_of_dispatched_batches(tmp_path):
    pytest.importorskip("transformers")
    pytest.importorskip("accelerate")
    (exhausted, dispatched), (other, _) = run_trainers(2, train_on_streams, str(tmp_path))
    assert exhausted[:2] == other[:2]
    assert exhausted[0] == 5
    assert "Rank 0 reads the stream for all workers" in dispatched[2]
    assert "Rank 0 reads" not in exhausted[2]
