"""Lists what may be built from a saved configuration, which may be someone else's.

Hydra calls whatever a ``_target_`` names, and OmegaConf whatever resolver an interpolation names. So the list has whole
names, each for one place in the configuration, and it also limits the arguments through which these reach other code.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

_NETWORKS = ("CifarResNet", "cifar_resnet18", "imagenet_resnet50", "mlp", "small_cnn", "strided_cnn", "strided_resnet")

TARGETS = {
    "data": {
        *(f"recipes.images.{name}" for name in ("Cifar10", "Digits", "ImageNet", "MNIST")),
        *("recipes.text.TextFile", "recipes.translation.TranslationData"),
    },
    "data.text": {"recipes.translation.RawText"},
    "model": {"recipes.images.ImageClassifier", "recipes.text.LanguageModel", "recipes.translation.Translation"},
    "model.network": {*(f"recipes.images.networks.{name}" for name in _NETWORKS), "torchvision.models.resnet50"},
    "optimizer": {*(f"torch.optim.{name}" for name in ("Adam", "AdamW", "SGD")), "recipes.training.muon.Muon"},
    "schedule": {f"recipes.training.schedules.{name}" for name in ("constant", "cosine", "inverse_sqrt", "milestones")},
}
"""The targets of ``conf/`` that an evaluation builds, by their place in the configuration."""

ACTIVATIONS = ("ELU", "GELU", "Hardswish", "LeakyReLU", "Mish", "PReLU", "ReLU", "ReLU6", "SELU", "SiLU", "Tanh")
"""The names in ``torch.nn`` that ``small_cnn`` may call."""

ARCHITECTURES = (
    *("transformer", "transformer_tiny", "transformer_iwslt_de_en", "transformer_wmt_en_de"),
    *("transformer_wmt_en_de_big", "transformer_wmt_en_de_big_t2t"),
    *("transformer_vaswani_wmt_en_de_big", "transformer_vaswani_wmt_en_fr_big"),
)
"""fairseq's plain transformers. Other architectures read further checkpoints."""

_WORDS = re.compile(r"[\w, ]*")
"""A text that calls nothing if fairseq passes it to ``eval``, as it does with some settings."""

_RESOLVER = re.compile(r"\$\{(?![\w.]+\})(?:([\w.]+):)?")
"""The start of an interpolation that is no plain reference to another key, with the name of its resolver."""


class UntrustedError(ValueError):
    """A saved configuration names code that is not on the list.

    Args:
        place: the dotted key.
        value: its value.
    """

    def __init__(self, place: str, value: Any) -> None:
        super().__init__(place, value)

    def __str__(self) -> str:
        """Name the setting and the flag."""
        place, value = self.args
        return (
            f"The saved setting {place}={value!r} could run other code than the recipes', or read your environment. "
            "If you trust its author, add --trust-code (for load_model, trust_code=True)."
        )


def check_targets(config: Mapping[str, Any], own: Collection[tuple[str, Any]] = ()) -> None:
    """Check that building a configuration runs only the listed code.

    Args:
        config: plain values of the groups that will be built.
        own: the entries of :func:`leaves` that the user has given, which are not checked.

    Raises:
        UntrustedError: with the first setting that is not allowed.
    """
    for key, value in leaves(config):
        if (key, value) not in own and not _is_allowed(key, value):
            raise UntrustedError(key, value)


def _is_allowed(key: str, value: Any) -> bool:
    if isinstance(value, str) and "${" in value:  # it could resolve to anything
        return False
    place, is_target, rest = key.partition("._target_")
    if is_target:
        return not rest and str(value).removeprefix("lightning_slowmo.") in TARGETS.get(place, ())
    if "_args_" in key.split("."):  # the checks below go by the arguments' names
        return False
    if key == "model.network.activation":
        return value in ACTIVATIONS
    if key == "model.architecture":
        return value in ARCHITECTURES
    if key.startswith(("model.settings", "model.generation")):
        return value is None or isinstance(value, (int, float)) or bool(_WORDS.fullmatch(str(value)))
    return True


def check_interpolations(config: Mapping[str, Any], allowed: Collection[str] = ("oc.env",)) -> None:
    """Check that resolving plain values calls no resolver except the allowed ones.

    Raises:
        UntrustedError: with the first other interpolation.
    """
    for key, value in leaves(config):
        if isinstance(value, str) and any(name not in allowed for name in _RESOLVER.findall(value)):
            raise UntrustedError(key, value)


def leaves(node: Any, place: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted key and the value of everything in nested mappings and lists."""
    if not isinstance(node, (Mapping, list, tuple)):
        yield place, node
        return
    for name, value in node.items() if isinstance(node, Mapping) else enumerate(node):
        yield from leaves(value, f"{place}.{name}".removeprefix("."))
