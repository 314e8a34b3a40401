"""How the hook forms its workers."""

import pytest
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from lightning_slowmo import register_quantized_hook
from tests.on_workers import on_workers


@on_workers(4)
def test_a_subgroup_with_a_node_of_several_processes_is_refused(workers):
    group = dist.new_group([0, 1, 2])
    if workers.rank < 3:
        model = DistributedDataParallel(nn.Linear(4, 4), process_group=group)
        with pytest.raises(ValueError, match="let DDP use the default group, or pass node=rank"):
            register_quantized_hook(model, node=workers.rank // 2)
