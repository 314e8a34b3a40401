"""Prepares fairseq's model for both sides of a translation. Import this before anything else imports fairseq."""

from functools import partial
from typing import Any

import hydra.version
import torch
from hydra.core.config_store import ConfigStore
from hydra.core.plugins import Plugins

Plugins.instance()  # registers Hydra's own launcher and sweeper, which only happens once
_CONFIGS = ConfigStore.instance().repo  # fairseq adds its own to this dict, which the recipes then replace

from recipes.translation.quiet_fairseq import fairseq  # noqa: E402  # isort: skip
from fairseq.criterions.label_smoothed_cross_entropy import LabelSmoothedCrossEntropyCriterion  # noqa: E402

Criterion = LabelSmoothedCrossEntropyCriterion


def restore_configs() -> None:
    """Give Hydra back the configurations and the default behaviour that the commands of fairseq need."""
    hydra.version.setbase("1.1")
    ConfigStore.instance().repo = _CONFIGS


def make_comparable() -> None:
    """Make this process compute in float64 throughout, and draw each batch's dropout from that batch's own seed."""
    torch.set_default_dtype(torch.float64)
    fairseq.utils.softmax = partial(_in_own_type, torch.softmax)
    fairseq.utils.log_softmax = partial(_in_own_type, torch.log_softmax)
    forward = Criterion.forward

    def seeded(criterion: Any, model: Any, sample: dict[str, Any], *arguments: Any, **options: Any) -> Any:
        torch.manual_seed(int(sample["id"][0]))
        return forward(criterion, model, sample, *arguments, **options)

    Criterion.forward = seeded


def _in_own_type(softmax: Any, x: torch.Tensor, dim: int, onnx_trace: bool = False) -> torch.Tensor:
    """Apply a softmax without fairseq's cast to float32."""
    return softmax(x, dim)
