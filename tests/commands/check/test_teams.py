"""The work of a process does not grow with the job: it syncs in a small team, and stage 2's messages shrink."""

from unittest.mock import Mock, patch

import pytest
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.strategies import DDPStrategy

from lightning_slowmo import Workers, together
from lightning_slowmo.commands.check.collectives import count_wrong, patterns
from lightning_slowmo.commands.check.fits import Fits
from lightning_slowmo.commands.check.job import Job
from lightning_slowmo.commands.check.teams import TEAM, form_teams, job_of_team
from lightning_slowmo.communication.process_groups import ranks_by_worker


@pytest.mark.parametrize("per_worker", [1, 2, "all"])
@pytest.mark.parametrize("cyclic", [False, True])
def test_each_worker_is_in_one_small_team_that_spans_nodes(per_worker, cyclic):
    for count in (1, 2, 3, 5, 9, 32, 33):
        for per_node in (*range(1, 10), 16):
            nodes = [rank % count if cyclic else rank // per_node for rank in range(count * per_node)]
            if per_worker == 2 and per_node % 2:
                continue
            workers, teams = ranks_by_worker(nodes, per_worker), form_teams(nodes, per_worker)
            assert sorted(rank for team in teams for members in team for rank in members) == [*range(len(nodes))]
            assert (len(teams) == 1) == (len(workers) <= TEAM)
            for team in teams:
                ranks = [rank for members in team for rank in members]
                places = [index for index, members in enumerate(team) for _ in members]
                its_workers = [[ranks[index] for index in worker] for worker in ranks_by_worker(places, per_worker)]
                assert all(worker in workers for worker in its_workers)
                assert min(2, len(workers)) <= len(its_workers) <= TEAM
                assert len({nodes[rank] for rank in ranks}) == len(team) >= min(2, count)
                assert len(set(map(len, team))) == 1


def test_the_trainer_of_a_team_keeps_each_process_on_its_gpu():
    nodes, ranks = [rank // 8 for rank in range(16)], [Mock(local_rank=rank % 8) for rank in range(16)]
    (team,) = [team for team in form_teams(nodes, 1) if 13 in team[1]]
    job = job_of_team(Job(Mock(global_rank=lambda: 13), torch.device("cuda", 5), "cuda", "nccl", 8), team, ranks)
    fits, strategy = Fits(Mock(), job, Mock(gather_objects=lambda _: [0, 0, 1, 1]), 1), DDPStrategy()
    with (
        patch("torch.cuda.device_count", return_value=8),
        patch("lightning.pytorch.accelerators.CUDAAccelerator.is_available", return_value=True),
        patch.object(Trainer, "fit"),
    ):
        fits.fit(strategy)
    assert team == [[4, 5], [12, 13]]
    assert (strategy.root_device, strategy.global_rank, strategy.world_size) == (job.device, 3, 4)


def test_the_patterns_are_right_and_take_about_as_many_bytes_with_more_workers():
    def sent(workers):
        for name, launch, expected in patterns(workers, torch.device("cpu"), 0):
            assert not count_wrong(launch()(), expected), name
        return workers.sent

    few, many = (max(together(Workers.simulated(size), sent)) for size in (8, 32))
    assert many < few * 8 / 7  # each of 8 workers keeps an eighth of its all-to-all
