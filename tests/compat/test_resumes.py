"""Any strategy resumes from any strategy's checkpoint, in each loop, with one process or two, and of 0.17 on.

Every checkpoint is resumed by the strategy and the processes that saved it. For the other resumes, its files are
compared with those of the later versions, and of several in the same format only the latest is resumed.
"""

import gc
import json
import os
import re
import tarfile
import traceback
import warnings
from functools import cache
from importlib import import_module
from itertools import product

import pytest
import torch

from lightning_slowmo import __version__
from lightning_slowmo.quantized.tables import DENSE_PASSES
from tests.compat import resumes
from tests.compat.archives import HERE
from tests.compat.earlier_rules import rules_of
from tests.compat.formats import format_of
from tests.compat.resumes import LOOPS, SAVED_AT, STEPS, STRATEGIES
from tests.harness import run_trainers
from tests.pairwise import pairwise
from tests.strategies.hugging_face_fits import needs_transformers

pytestmark = [pytest.mark.processes, needs_transformers]

FROZEN = "0.17", "0.18", "0.19", "0.20", "0.21"
VERSIONS = *FROZEN, "today"
OPTIONS = [*LOOPS], VERSIONS, STRATEGIES, (1, 2), STRATEGIES, (1, 2)
"""The loop, the version, strategy and processes that save, and the strategy and processes that resume."""

IN_CI = pairwise(*OPTIONS, given=[("transformers", "today", "quantized", 2, "quantized", 1)])
CASES = [pytest.param(case, marks=[] if case in IN_CI else [pytest.mark.slow]) for case in product(*OPTIONS)]


def as_launched(processes):
    """Let a single process see no launcher, as when its script is started with python."""
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "TORCHELASTIC_RUN_ID") if processes == 1 else ():
        os.environ.pop(name, None)


def shorten_collections(loops):
    """Hide transformers' modules from the garbage collection with which each of its fits starts."""
    if "transformers" in loops:
        import_module("transformers.trainer")
        gc.freeze()


def save_all(rank, folder, processes, runs):
    as_launched(processes)
    shorten_collections(loop for loop, _ in runs)
    for loop, name in runs:
        resumes.freeze(folder, loop, name, processes)


def resume_all(rank, top, processes, cases):
    as_launched(processes)
    shorten_collections(loop for loop, *_ in cases)
    found = {}
    for case in cases:
        loop, version, saver, savers, name, _ = case
        with warnings.catch_warnings(record=True) as caught, rules_of(__version__ if version == "today" else version):
            warnings.simplefilter("always")
            try:
                found[case] = resumes.fit(
                    loop, name, processes, top / "new", top / version / f"{loop} {saver} {savers}"
                )
            except Exception:
                found[case] = {"error": traceback.format_exc()}
        found[case]["warnings"] = [str(each.message) for each in caught]
    return found


def stand_ins(top, cases):
    """Return for each case the one that is run: of those that resume its format alike, that of the latest version."""
    found, opened = {}, cache(format_of)
    for case in cases:
        loop, version, saver, savers, name, processes = found[case] = case
        if (saver, savers) == (name, processes):
            continue
        folder = f"{loop} {saver} {savers}"
        for later in VERSIONS[VERSIONS.index(version) + 1 :]:
            other = loop, later, saver, savers, name, processes
            if other in cases and opened(top / later / folder) == opened(top / version / folder):
                found[case] = other
    return found


@pytest.fixture(scope="module")
def table(request, tmp_path_factory):
    """The folder of all checkpoints, the stand-in of each selected case, and each rank's result of each stand-in."""
    cases = [item.callspec.params["case"] for item in request.session.items if item.path == request.path]
    top, results = tmp_path_factory.mktemp("resumes"), {}
    for version in FROZEN:
        with tarfile.open(HERE / f"resumes_of_{version}.tar.xz") as files:
            files.extractall(top / version, filter="data")
    for processes in 1, 2:
        runs = {(case[0], case[2]) for case in cases if (case[1], case[3]) == ("today", processes)}
        runs |= {(case[0], "quantized") for case in cases if case[4:] == ("quantized", processes)}
        run_trainers(processes, save_all, top / "today", processes, sorted(runs, key=in_order))
    stand_in = stand_ins(top, cases)
    distinct = [case for case in cases if stand_in[case] == case]
    for processes, loop in product((1, 2), LOOPS):
        if own := [case for case in distinct if (case[5], case[0]) == (processes, loop)]:
            ranks = run_trainers(processes, resume_all, top, processes, own)
            results |= {case: [found[case] for found in ranks] for case in own}
    return top, stand_in, results


def in_order(run):
    return [*LOOPS].index(run[0]), run[1]


def first_loss(folder):
    """Return the loss of the weights in a checkpoint's main file, on rank 0's next batch."""
    if (folder / "saved.ckpt").exists():
        checkpoint = torch.load(folder / "saved.ckpt", weights_only=True)
        weights = checkpoint.get("state_dict") or checkpoint["model"]
    else:
        from safetensors.torch import load_file

        weights = load_file(folder / f"checkpoint-{SAVED_AT}/model.safetensors")
    (net := resumes.Net()).load_state_dict(weights)
    return net()["loss"].item()


@pytest.mark.parametrize("case", CASES, ids=lambda case: "-".join(map(str, case)))
def test_training_continues_from_the_saved_weights_and_optimizer(table, case):
    top, stand_in, results = table
    loop, version, saver, savers, name, processes = case = stand_in[case]
    folder, (first, *_) = top / version / f"{loop} {saver} {savers}", results[case]
    for found in results[case]:
        assert "error" not in found, found["error"]
        assert (len(found["losses"]), {*found["steps"]}, found["end"]) == (STEPS - SAVED_AT, {STEPS}, first["end"])
    is_same = (saver, savers) == (name, processes)
    if is_same and (version, name, processes) != ("0.17", "quantized", 2):
        went = json.loads((folder / "went.json").read_text())
        torch.testing.assert_close(first["end"], went["end"], rtol=0, atol=0 if version == "today" else 1e-6)
    elif saver == name != "quantized" and savers == 1:  # the slow state moves the weights before the first batch
        assert first["losses"][0] < json.loads((folder / "went.json").read_text())["losses"][0]
    else:
        assert first["losses"][0] == pytest.approx(first_loss(folder), rel=1e-6)
    if name == "quantized":
        new = json.loads((top / "today" / f"{loop} quantized {processes}" / "went.json").read_text())
        masks = 16 * DENSE_PASSES * (processes - 1)  # with which each run finds that the table is dense
        assert (first["bytes"] - masks) * STEPS == (new["bytes"] - masks) * (STEPS - SAVED_AT)
    loses_state = [text for text in first["warnings"] if re.search("resuming from (its weights|the averaged)", text)]
    if name in ("slowmo", "lean"):
        assert len(loses_state) == (not is_same)
    elif saver in ("ddp", "quantized"):
        assert not loses_state
