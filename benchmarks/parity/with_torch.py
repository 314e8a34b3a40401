"""torch's own post-local SGD and hierarchical model averaging."""

from collections import OrderedDict

import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState, post_localSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.algorithms.model_averaging.hierarchical_model_averager import HierarchicalModelAverager
from torch.nn.parallel import DistributedDataParallel

from benchmarks.parity import image_loop
from benchmarks.parity.conventions import Convention
from benchmarks.parity.runs import Run
from benchmarks.parity.tasks import Images


def post_local_sgd(rank: int, run: Run[Images], start: int, period: int, subgroup_size: int) -> None:
    """All-reduce the gradients for ``start`` steps, then only within subgroups, and average the models periodically."""
    from torch.distributed.optim import PostLocalSGDOptimizer

    dist.init_process_group("gloo")
    subgroup, _ = dist.new_subgroups(subgroup_size)
    model = DistributedDataParallel(run.task.network())
    model.register_comm_hook(PostLocalSGDState(None, subgroup, start_localSGD_iter=start), post_localSGD_hook)
    delay = period - 1 if Convention.FIRST_AVERAGE in run.aligned else 0
    optimizer = PostLocalSGDOptimizer(image_loop.sgd(model), PeriodicModelAverager(period, warmup_steps=start + delay))
    for _ in image_loop.updates(rank, run, model, optimizer):
        pass
    dist.barrier()


def hierarchical(rank: int, run: Run[Images], period: int, subgroup_size: int) -> None:
    """Average the models within subgroups at every step, and over all ranks periodically."""
    dist.init_process_group("gloo")
    model = run.task.network()
    averager = HierarchicalModelAverager(OrderedDict({1: subgroup_size, period: dist.get_world_size()}))
    if Convention.FIRST_AVERAGE in run.aligned:
        averager.step = 1  # it averages at the multiples of a period, and counts from 0
    for _ in image_loop.updates(rank, run, model, image_loop.sgd(model)):
        averager.average_parameters(model.parameters())
    dist.barrier()
