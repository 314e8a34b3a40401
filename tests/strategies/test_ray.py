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
import shutil, ray, script

ray.init("local", num_cpus=2, include_dashboard=False, object_store_memory=10**8)
for name, epochs in [("whole", 2), ("resumed", 1), ("resumed", 2)]:
    shutil.copy(script.fit(name, epochs).checkpoint.path + "/checkpoint.ckpt", f"{name}_{epochs}.ckpt")
"""


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("ray"), reason="needs ray[train], which `make ray` installs")
def test_a_run_under_ray_resumes_exactly(tmp_path):
    if not shutil.which("ip") or subprocess.run([*ISOLATED, "true"], check=False).returncode:
        pytest.skip("needs network namespaces")
    (block,) = (each for each in blocks_of(ROOT / "docs/how-to/other-loops.md") if "ray.train" in each.body)
    (tmp_path / "script.py").write_text(block.body)
    (tmp_path / "ray_bootstrap_config.yaml").write_text("{}")  # without it, Ray queries the clouds' metadata services
    local = {"HOME": str(tmp_path), "GLOO_SOCKET_IFNAME": "lo", "RAY_USAGE_STATS_ENABLED": "0"}
    local["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # makes Ray use 127.0.0.1 on Linux too
    local["RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S"] = str(300 * busy())
    command = [*ISOLATED, "sh", "-c", 'ip link set lo up && "$@"', "sh", sys.executable, "-c", DRIVER]
    subprocess.run(command, cwd=tmp_path, env=os.environ | local, check=True, timeout=900 * busy())

    whole, half, resumed = (torch.load(tmp_path / f"{name}.ckpt") for name in ("whole_2", "resumed_1", "resumed_2"))
    assert (half["global_step"], resumed["global_step"]) == (32, 64)
    assert len(list(tmp_path.glob("ray_results/resumed/*/checkpoint.ckpt"))) == 2  # no epoch was repeated
    torch.testing.assert_close(resumed["state_dict"], whole["state_dict"], rtol=0, atol=0)
