"""The manual's commands for two terminals do not put two ranks of NCCL on a machine's only GPU."""

import runpy
from pathlib import Path
from unittest.mock import patch

import lightning as L


def test_two_terminals_train_on_the_cpu_of_a_machine_with_a_gpu():
    example = Path(__file__).parents[2] / "examples" / "two_machines.py"
    with (
        patch("torch.cuda.device_count", return_value=1),
        patch.object(L.Trainer, "fit", autospec=True) as fit,
        patch.object(L.Trainer, "is_global_zero", False),
    ):
        runpy.run_path(str(example), run_name="__main__")
    assert fit.call_args.args[0].strategy.root_device.type == "cpu"
