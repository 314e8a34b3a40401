"""The conventions in which the other programs differ from ours. Each can be aligned by itself, from outside."""

from enum import Enum


class Convention(Enum):
    """A convention's title, the other program's choice, and ours."""

    ANCHOR = "the first global parameters", "the weights after the first step", "those before it, as in the paper"
    RATE = "the learning rate of a slow update", "that of the period's last step", "the period's mean"
    MOMENTUM = "SGD's momentum at a slow update", "kept", "reset, as in the paper"
    PEER = "the gossip peer after a slow update", "the one that the update has replaced", "the next one"
    TOKENS = "the loss of an update", "each token counts equally", "each batch counts equally"
    EPSILON = "Adam's ε", "added before the bias correction", "added after it, as in torch"
    LAST_BATCHES = "an epoch's last batches, if too few for all ranks", "trained on", "dropped"
    SHORT_UPDATE = "an epoch's last update, if it accumulates fewer batches", "has the full weight", "has less weight"
    FIRST_AVERAGE = "the first average", "after one local step", "after a whole period"

    def __init__(self, title: str, theirs: str, ours: str) -> None:
        self.title, self.theirs, self.ours = title, theirs, ours
