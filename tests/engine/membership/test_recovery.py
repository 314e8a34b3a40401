"""A diverged worker's values never enter a healthy worker's model, and the error names it on all workers."""

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn

from lightning_slowmo import PRESETS, DiLoCo, Engine, Lean, LocalSGD, Stages, SyncError
from tests.engine.small_loop import train
from tests.harness import run_trainers
from tests.on_workers import taking_turns
from tests.strategies.models import Regression, data, trainer

ONE_MODEL = "allreduce", "apmsqueeze", "sketched_sgd", "sensed_sgd", "dq_sgd"
"""The presets that exchange gradients, as DDP does: their workers have the same weights at every step."""

STREAMED = {
    "lean": Lean(),
    "no overlap": Lean(6, overlap=0),
    "a long overlap": Lean(6, overlap=6),
    "outer momentum": Lean(6, outer_momentum=0.5),
    "other fragments": Lean(Stages({0: 4, 6: 12})),
}


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4))


def diverge(workers, algorithm, at, *, victim=1, steps=30, value=torch.nan, hook=None):
    """Spoil a gradient of one worker from step ``at`` on, and check the other workers' models up to the error."""
    net, finite = network(), []

    def is_finite():
        return all(tensor.isfinite().all() for tensor in net.state_dict().values())

    def poison(step, _):
        finite.append(is_finite())
        if hook:
            hook(step, net)
        if (workers.rank, step + 1) == (victim, at):
            net[0].weight.register_hook(lambda gradient: gradient + value)

    optimizer = torch.optim.Adam(net.parameters()) if algorithm == "des_loc" else None
    with pytest.raises(SyncError, match=f"The parameters of rank {victim} have become NaN"):
        train(workers, net, algorithm, steps, poison, optimizer)
    assert workers.rank == victim or (all(finite) and is_finite())


@taking_turns(2, each=[name for name in PRESETS if name not in ONE_MODEL])
def test_healthy_workers_stay_finite_with_every_preset_that_has_local_weights(workers, case):
    diverge(workers, case, 5, steps=50)


@taking_turns(2)
def test_healthy_workers_stay_finite_with_overlapped_fragments(workers):
    diverge(workers, DiLoCo(sync_every=6, fragments=2, overlap=2), 5)


@taking_turns(2, each=[*STREAMED])
def test_a_streamed_sync_with_a_diverged_worker_is_discarded_at_any_step_of_the_period(workers, case):
    for at in range(5, 11):
        diverge(workers, STREAMED[case], at, victim=at % 2, value=torch.inf if at % 3 else torch.nan)


@taking_turns(2, each=["frozen", "overwritten"])
def test_a_layer_that_is_averaged_out_of_turn_spreads_no_nan(workers, case):
    def change(step, net):
        if step == 9 and case == "frozen":
            net[2].requires_grad_(False)
        elif step == 9:
            nn.init.constant_(net[2].weight, 30.0)

    for at in range(8, 13):
        diverge(workers, "lean", at, hook=change)


@taking_turns(2, each=[0, 1])
def test_a_worker_without_batches_raises_together_with_one_that_trains(workers, case):
    for at in range(4, 9):
        diverge(workers, "lean", at, victim=case, steps=30 if workers.rank else (at, 3)[case])


@pytest.mark.filterwarnings("ignore:The parameters of rank 1", "ignore:All workers have taken the same steps")
@taking_turns(3)
def test_all_workers_continue_from_the_average_of_those_that_have_not_diverged(workers):
    x = nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.SGD([x], lr=1.0)
    engine = Engine(LocalSGD(1), [optimizer], workers, on_nonfinite="skip")
    x.grad = torch.full((2,), [-2.0, torch.nan, -4.0][workers.rank])
    engine.after_backward()
    optimizer.step()
    engine.after_step()
    assert x.tolist() == pytest.approx([3, 3])


class Diverging(Regression):
    def training_step(self, batch, index):
        return self.loss(batch) * (torch.nan if (self.global_rank, index) == (1, 8) else 1)


def fit_until_the_error(rank, folder):
    saving = ModelCheckpoint(folder, save_on_exception=True)
    fitting = trainer(2, "lean", max_epochs=1, callbacks=saving, enable_checkpointing=True)
    with pytest.raises(SyncError, match="The parameters of rank 1 have become NaN"):
        fitting.fit(Diverging(), data(rank, 96))


@pytest.mark.processes
def test_a_healthy_rank_0_saves_finite_weights_on_the_exception(tmp_path):
    run_trainers(2, fit_until_the_error, str(tmp_path))
    [file] = tmp_path.glob("*.ckpt")
    assert all(tensor.isfinite().all() for tensor in torch.load(file)["state_dict"].values())
