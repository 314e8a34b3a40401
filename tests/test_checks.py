"""Errors about the arguments of other libraries name ours, as the manual promises."""

import re
from pathlib import Path

import pytest

from lightning_slowmo import BMUF, SlowMoFabricStrategy, SlowMoStrategy

PAGE = Path(__file__).parents[1] / "docs/how-to/from-other-libraries.md"

OUTSIDE_FIRST_COLUMNS = "synch_freq", "freeze_step", "exp_avg_mask", "zeropp_loco_param"


def their_arguments():
    """Return the arguments and flags in the first columns of the page's tables, as keywords."""
    cells = " ".join(re.findall(r"^\|([^|]*)\|", PAGE.read_text(encoding="utf-8"), re.M))
    return [name.replace("-", "_") for name in re.findall(r"`(?:--)?([a-z][\w-]*)[`=]", cells)]


@pytest.mark.parametrize("make", [SlowMoStrategy, SlowMoFabricStrategy])
def test_each_argument_that_the_manual_lists_is_translated(make):
    names = [*their_arguments(), *OUTSIDE_FIRST_COLUMNS]
    assert {"slowmo_lr", "use_nbm", "subgroup"} < {*names}
    for name in names:
        with pytest.raises((TypeError, ValueError), match=rf"{name}.*(It is an argument of|Use LocalSGD)"):
            make(**{name: 3})


@pytest.mark.parametrize(
    ("name", "ours"),
    [("global_sync_iter", "sync_every=3"), ("use_nbm", "block_lr=1 + m"), ("warmup_iterations", "warmup_steps=3")],
)
def test_bmuf_names_its_counterpart_of_an_argument_of_fairseq(name, ours):
    with pytest.raises(TypeError, match=f"fairseq's BMUF.*{re.escape(ours)}"):
        BMUF(**{name: 3})
