"""The manual's script for Ray Train, in a network namespace that has only the loopback interface."""

import os
import shutil
import subprocess
import sys
from importlib.util import find_spec

import pytest
import torch

from tests.docs.pages import ROOT, blocks_of
from tests.harness import busy

ISOLATED = ["unshare", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
"""The namespace of process ids ends Ray's daemons together with the script."""

DRIVER = """
import shutil, sys, ray, script

ray.init("local", num_cpus=2, include_dashboard=False, object_store_memory=10**8)
for name, epochs in [("whole", 2), ("resumed", 1), ("resumed", 2)]:
    shutil.copy(script.fit(name, sys.argv[1], epochs).checkpoint.path + "/checkpoint.ckpt", f"{name}_{epochs}.ckpt")
"""

WITHOUT_LIGHTNING = """
import os, ray, torch
from ray.train.torch import TorchTrainer, prepare_model

def train(config):
    from lightning_slowmo import register_quantized_hook

    model, rank = prepare_model(torch.nn.Linear(128, 128, bias=False)), ray.train.get_context().get_world_rank()
    hook = register_quantized_hook(model, bits=4)
    model(torch.full((128,), rank + 1.0)).sum().backward()
    torch.save((model.module.weight.grad, hook.bytes_sent), f"{config['folder']}/{rank}.pt")

ray.init("local", num_cpus=2, include_dashboard=False, object_store_memory=10**8)
workers = ray.train.ScalingConfig(num_workers=2)
TorchTrainer(train, train_loop_config={"folder": os.getcwd()}, scaling_config=workers).fit()
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("ray"), reason="needs ray[train], which `make ray` installs"),
]


def run_isolated(tmp_path, driver, *arguments):
    if not shutil.which("ip") or subprocess.run([*ISOLATED, "true"], check=False).returncode:
        pytest.skip("needs network namespaces")
    (tmp_path / "ray_bootstrap_config.yaml").write_text("{}")  # without it, Ray queries the clouds' metadata services
    local = {"HOME": str(tmp_path), "GLOO_SOCKET_IFNAME": "lo", "RAY_USAGE_STATS_ENABLED": "0"}
    local["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # makes Ray use 127.0.0.1 on Linux too
    local["RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S"] = str(300 * busy())
    command = [*ISOLATED, "sh", "-c", 'ip link set lo up && "$@"', "sh", sys.executable, "-c", driver, *arguments]
    subprocess.run(command, cwd=tmp_path, env=os.environ | local, check=True, timeout=900 * busy())


def test_the_hook_takes_the_model_that_ray_prepares(tmp_path):
    run_isolated(tmp_path, WITHOUT_LIGHTNING)
    (gradient, sent), (other, _) = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2))
    assert torch.equal(gradient, other)
    assert gradient.mean().item() == pytest.approx(1.5, rel=0.01)
    assert sent == 128 * 128 * 4.25 / 8


@pytest.mark.parametrize("strategy", ["quantized", "lean"])
def test_a_run_under_ray_resumes_exactly(strategy, tmp_path):
    (block,) = (each for each in blocks_of(ROOT / "docs/how-to/other-loops.md") if "ray.train" in each.body)
    (tmp_path / "script.py").write_text(block.body)
    run_isolated(tmp_path, DRIVER, strategy)
    whole, half, resumed = (torch.load(tmp_path / f"{name}.ckpt") for name in ("whole_2", "resumed_1", "resumed_2"))
    assert (half["global_step"], resumed["global_step"]) == (32, 64)
    assert len(list(tmp_path.glob("ray_results/resumed/*/checkpoint.ckpt"))) == 2  # no epoch was repeated
    torch.testing.assert_close(resumed["state_dict"], whole["state_dict"], rtol=0, atol=0)
