"""Trains an experiment with all its workers in one process, on one device: ``trainer=simulated``."""

from copy import deepcopy

from omegaconf import DictConfig, OmegaConf

from recipes.configuration import credentials, environment
from recipes.configuration.arguments import set_by_user, unread
from recipes.configuration.inner_optimizer import with_muon
from recipes.configuration.machines import number_of, share_out
from recipes.configuration.project import normalize
from recipes.configuration.replaced import use_ddp_for_baseline, with_replaced_strategy

SUPPORTED = ("algorithm", "on_nonfinite", "offload_slow_state", "log_syncs", "sync_every", "save_worker_state")
"""Strategy options that carry over to ``SimulatedStrategy``."""

QUANTIZED = "lightning_slowmo.QuantizedStrategy"

INERT = (
    *("_target_", "_convert_", "timeout", "sync_timeout", "process_group_backend", "start_method", "local_metrics"),
    "equal_streams",
    *("processes_per_worker", "use_ddp", "ddp_kwargs"),
    *("find_unused_parameters", "static_graph", "gradient_as_bucket_view", "bucket_cap_mb"),
)
"""Strategy options that only concern how processes communicate."""


def is_simulated(config: DictConfig) -> bool:
    """Return whether a configuration asks for simulated workers."""
    return config.trainer.get("workers") is not None


def simulated(config: DictConfig) -> DictConfig:
    """Return the configuration with ``SimulatedStrategy`` if it asks for simulated workers, and unchanged otherwise.

    Args:
        config: a configuration whose ``trainer.workers`` is a number, or ``auto`` for the experiment's number.

    Raises:
        ValueError: if the number is not known, or the strategy has options that need processes.
    """
    if not is_simulated(config):
        return config
    plain = environment.with_expressions(config)
    trainer, strategy = plain["trainer"], plain["strategy"]
    machines = plain.get("machines") or trainer
    workers = trainer.pop("workers")
    if workers == "auto":
        workers = machines.get("workers") or machines["num_nodes"] * number_of(machines["devices"])
    if strategy.get("processes_per_worker") and "workers" not in machines:  # else it gets its processes' total batch
        raise ValueError("strategy.processes_per_worker needs processes, and trainer=simulated has one. Remove it.")
    if "tensor_parallel_size" in strategy:
        raise ValueError("Workers of several processes cannot be simulated in one: use strategy=slowmo.")
    is_ours = strategy["_target_"].startswith("lightning_slowmo.")
    if strategy["_target_"] == QUANTIZED:
        settings = {name: strategy.pop(name) for name in ("bits", "seed", "error_feedback") if name in strategy}
        strategy["algorithm"] = {"_target_": "lightning_slowmo.Quantized", **settings}
    lost = [
        f"strategy.{key}" for key, value in strategy.items() if value is not None and key not in (*SUPPORTED, *INERT)
    ]
    if trainer.get("sync_batchnorm"):
        lost.append("trainer.sync_batchnorm")
    if lost:
        raise ValueError(f"Simulated workers cannot honour {lost[0]}. Remove it with '~{lost[0]}', or use processes.")
    taken = {name: strategy[name] for name in SUPPORTED if name in strategy}
    if not is_ours:
        taken.setdefault("algorithm", {"_target_": "lightning_slowmo.AllReduce"})  # equivalent to DDP
    plain["strategy"] = {"_target_": "lightning_slowmo.SimulatedStrategy", "workers": workers, **taken}
    plain["trainer"] = trainer | {"num_nodes": 1, "devices": 1}
    return DictConfig(plain)


def resolved(config: DictConfig) -> DictConfig:
    """Return the configuration that a run trains with: interpolations, per-process batch size and simulation resolved.

    Text from the environment stays an expression, see :mod:`recipes.configuration.environment`.

    Args:
        config: the configuration as Hydra composes it.

    Raises:
        ValueError: as :func:`simulated` and :func:`recipes.configuration.machines.share_out`, or if the run's folder
            is named after a credential.
    """
    config = with_muon(with_replaced_strategy(config))
    if unnamed := [
        group for group in ("data", "model", "strategy") if config.run.get(group, "") is None
    ]:  # not from a file
        config = deepcopy(config)
        config.run.update(
            {group: OmegaConf.select(config, f"{group}._target_", default="").rpartition(".")[2] for group in unnamed}
        )
    plain = environment.with_expressions(config)
    plain["run"]["unread"] = unread(config)
    normalize(plain, list(set_by_user(config.run)))
    share_out(plain)
    if isinstance(algorithm := plain["strategy"].get("algorithm"), dict) and algorithm.get("compressor") == {}:
        algorithm["compressor"] = None  # conf/compressor/none.yaml
    use_ddp_for_baseline(plain)
    config = simulated(DictConfig(plain))
    environment.remember(config)
    folder = credentials.masked(environment.redacted(config.run.folder, only_credentials=True))
    if folder != config.run.folder:
        raise ValueError(f"The name of the run's folder would hold a credential: {folder}. Name the folder without it.")
    if digests := environment.digests(config):
        config.run.digests = digests
    return config
