"""The comparisons: for each, an experiment of ``conf/``, the other program's settings, and the conventions between."""

from dataclasses import dataclass, field
from importlib.util import find_spec
from typing import Any

from benchmarks.parity.conventions import Convention
from benchmarks.parity.tasks import Images, Task, Translation


class Program:
    """The other side of a comparison: a function of a module ``with_<package>``, and its arguments."""

    def __init__(self, package: str, function: str, **arguments: Any) -> None:
        self.package, self.function, self.arguments = package, function, arguments

    @property
    def name(self) -> str:
        """The function as ``module:name``. Only the processes of a run import it."""
        return f"benchmarks.parity.with_{self.package}:{self.function}"

    @property
    def packages(self) -> list[str]:
        """The import names of the packages that it runs."""
        over_fairscale = "--ddp-backend slowmo" in self.arguments.get("flags", "")
        return [self.package, "fairscale"] if over_fairscale else [self.package]


@dataclass(frozen=True)
class Comparison:
    """Two programs that should take the same steps.

    Args:
        title: the setting, for the table.
        task: what both train.
        ours: the arguments of ``slowmo-train``, beyond those that shrink the run.
        theirs: the other program.
        conventions: the conventions that must be aligned.
        measures_effects: whether each convention is also left out by itself.
    """

    title: str
    task: Task
    ours: str
    theirs: Program
    conventions: set[Convention] = field(default_factory=set)
    measures_effects: bool = False

    def missing_packages(self) -> list[str]:
        """Return the packages that the other program needs, and that are not installed."""
        return [package for package in self.theirs.packages if not find_spec(package)]


SLOW_UPDATE = {Convention.ANCHOR, Convention.RATE}
OVER_SGD = SLOW_UPDATE | {Convention.MOMENTUM}
FAIRSEQ = {Convention.TOKENS, Convention.EPSILON, Convention.LAST_BATCHES}

CIFAR10 = Images("cifar10", epochs=8, steps_per_epoch=5)
IMAGENET = Images("imagenet", epochs=9, steps_per_epoch=11)

ALGORITHM = "strategy.algorithm"
BMUF = f"experiment=wmt16/local_adam strategy=bmuf {ALGORITHM}.block_momentum=0.5"
USE_BMUF = "--use-bmuf --global-sync-iter 12 --warmup-iterations 0 --block-momentum 0.5"
USE_SLOWMO = "--ddp-backend slowmo --nprocs-per-node 1"

COMPARISONS = {
    "fairscale_local_sgd": Comparison(
        "Local SGD",
        CIFAR10,
        "experiment=cifar10/local_sgd",
        Program("fairscale", "train", slowmo_momentum=0, localsgd_frequency=12),
    ),
    "fairscale_sgp": Comparison(
        "SGP",
        CIFAR10,
        "experiment=cifar10/sgp",
        Program("fairscale", "train", sgp=True, slowmo_momentum=0),
    ),
    "fairscale_slowmo": Comparison(
        "SlowMo over Local SGD",
        CIFAR10,
        "experiment=cifar10/slowmo_local_sgd",
        Program("fairscale", "train", slowmo_momentum=0.7, slowmo_frequency=12, localsgd_frequency=12),
        OVER_SGD,
    ),
    "fairscale_slowmo_sgp": Comparison(
        "SlowMo over SGP",
        CIFAR10,
        "experiment=cifar10/slowmo_sgp",
        Program("fairscale", "train", sgp=True, slowmo_momentum=0.6, slowmo_frequency=12),
        OVER_SGD | {Convention.PEER},
        measures_effects=True,
    ),
    "fairscale_slow_lr": Comparison(
        "the same with a slow rate of 0.8, unsharded",
        CIFAR10,
        f"experiment=cifar10/slowmo_sgp {ALGORITHM}.slow_lr=0.8",
        Program(
            "fairscale",
            "train",
            sgp=True,
            slowmo_momentum=0.6,
            slowmo_frequency=12,
            slowmo_lr=0.8,
            slowmo_memory_efficient=False,
            slowmo_sgp_average_params=True,
        ),
        OVER_SGD | {Convention.PEER},
    ),
    "fairscale_no_average": Comparison(
        "SlowMo over SGP without the average",
        IMAGENET,
        "experiment=imagenet/slowmo_sgp_noaverage",
        Program("fairscale", "train", sgp=True, slowmo_momentum=0.6, slowmo_memory_efficient=False),
        OVER_SGD,
    ),
    "fairscale_defaults": Comparison(
        "its defaults, on two workers of two processes",
        IMAGENET,
        "experiment=imagenet/slowmo_local_sgd strategy.processes_per_worker=2 "
        f"{ALGORITHM}.base={{_target_:lightning_slowmo.LocalSGD,sync_every:3}} {ALGORITHM}.sync_every=48 "
        f"{ALGORITHM}.slow_momentum=0.5 {ALGORITHM}.inner_buffers=maintain",
        Program("fairscale", "train", nprocs_per_node=2),
        SLOW_UPDATE,
    ),
    "fairseq_allreduce": Comparison(
        "all-reduce, two batches per update",
        Translation(steps=20, accumulate=2, warmup_steps=8),
        "experiment=wmt16/ar_adam",
        Program("fairseq", "train", flags="--ddp-backend legacy_ddp"),
        FAIRSEQ | {Convention.SHORT_UPDATE},
        measures_effects=True,
    ),
    "fairseq_slowmo": Comparison(
        "SlowMo over Local Adam",
        Translation(steps=36),
        "experiment=wmt16/slowmo_local_adam",
        Program(
            "fairseq", "train", flags=f"{USE_SLOWMO} --slowmo-momentum 0.5 --localsgd-frequency 12", slowmo_frequency=12
        ),
        FAIRSEQ | SLOW_UPDATE,
    ),
    "fairseq_slowmo_sgp": Comparison(
        "SlowMo over SGP",
        Translation(steps=97, processes=4, warmup_steps=8),
        "experiment=wmt16/slowmo_sgp",
        Program("fairseq", "train", flags=f"{USE_SLOWMO} --slowmo-momentum 0.5 --slowmo-base-algorithm sgp"),
        FAIRSEQ | SLOW_UPDATE | {Convention.PEER},
    ),
    "fairseq_defaults": Comparison(
        "its SlowMo's defaults for up to 16 GPUs",
        Translation(steps=30, warmup_steps=8),
        f"experiment=wmt16/local_adam {ALGORITHM}.sync_every=3",
        Program("fairseq", "train", flags=USE_SLOWMO),
        FAIRSEQ,
    ),
    "fairseq_bmuf": Comparison(
        "BMUF",
        Translation(steps=36, warmup_steps=8),
        BMUF,
        Program("fairseq", "train", flags=USE_BMUF),
        FAIRSEQ,
    ),
    "fairseq_bmuf_nbm": Comparison(
        "BMUF with `--use-nbm`",
        Translation(steps=36, warmup_steps=8),
        f"{BMUF} {ALGORITHM}.block_lr=1.5",
        Program("fairseq", "train", flags=f"{USE_BMUF} --use-nbm"),
        FAIRSEQ,
    ),
    "fairseq_generate": Comparison(
        "beam search",
        Translation(steps=200, warmup_steps=50, width=32, max_tokens=384, sentences=2000),
        "experiment=wmt16/ar_adam optimizer.lr=0.01 model.settings.dropout=0 metric=test/bleu",
        Program("fairseq", "generate"),
    ),
    "torch_post_local": Comparison(
        "post-local SGD, on two workers of two processes",
        CIFAR10,
        "experiment=cifar10/local_sgd strategy.processes_per_worker=2 "
        f"{ALGORITHM}.sync_every={{_target_:lightning_slowmo.PostLocal,start:10,every:4}}",
        Program("torch", "post_local_sgd", start=10, period=4, subgroup_size=2),
        {Convention.FIRST_AVERAGE},
        measures_effects=True,
    ),
    "torch_hierarchical": Comparison(
        "hierarchical averaging, on the same",
        CIFAR10,
        "experiment=cifar10/local_sgd strategy.processes_per_worker=2",
        Program("torch", "hierarchical", period=12, subgroup_size=2),
        {Convention.FIRST_AVERAGE},
    ),
    "resnet18": Comparison(
        "SlowMo over SGP, ResNet-18",
        Images("cifar10", epochs=1, steps_per_epoch=5, batch_size=2, processes=2, full_size=True),
        f"experiment=cifar10/slowmo_sgp {ALGORITHM}.sync_every=2 callbacks=default",
        Program("fairscale", "train", sgp=True, slowmo_momentum=0.6, slowmo_frequency=2),
        OVER_SGD | {Convention.PEER},
    ),
    "resnet50": Comparison(
        "SlowMo over Local SGD, ResNet-50 on 64 pixels",
        Images("imagenet", epochs=1, steps_per_epoch=5, batch_size=2, processes=2, full_size=True),
        f"experiment=imagenet/slowmo_local_sgd {ALGORITHM}.sync_every=2 callbacks=default",
        Program("fairscale", "train", slowmo_momentum=0.7, slowmo_frequency=2, localsgd_frequency=2),
        OVER_SGD,
    ),
}
