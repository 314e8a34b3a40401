"""What the ranks of a run compare before its first step."""

from pathlib import Path

import pytest
import torch
from omegaconf import OmegaConf

from recipes.training import job
from tests.harness import run_trainers
from tests.recipes.small_runs import configuration

WORDS = "experiment=text/slowmo", "data.length=8", "trainer.devices=2", "trainer.max_steps=2", "callbacks=checkpoint"


def _resume_after_an_edit_on_one_node(rank, configs):
    config = configs[rank]
    job.run(OmegaConf.create(config))
    if rank == 0:
        Path(config["run"]["folder"], "result.json").unlink()
    else:
        Path(config["data"]["path"]).write_text(200 * "no, yes ")
    torch.distributed.barrier()
    with pytest.raises(RuntimeError, match=r"Rank 0 found a checkpoint .* but rank 1 did not"):
        job.run(OmegaConf.create(config))


@pytest.mark.processes
def test_all_ranks_stop_if_only_some_would_resume(tmp_path):
    configs = []
    for node in "01":
        (tmp_path / node).mkdir()
        (tmp_path / node / "text").write_text(200 * "yes, no ")
        config = configuration(tmp_path / "run", [*WORDS, f"data.path={tmp_path / node}/text"])
        configs.append(OmegaConf.to_container(config))
    run_trainers(2, _resume_after_an_edit_on_one_node, configs)
