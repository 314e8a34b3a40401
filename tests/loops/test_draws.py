"""What holds for every drawn program.

1. If DDP can train it, it has DDP's steps, schedulers and checkpoints.
2. It ends with equal ranks, unless the manual's limits apply. Then its error names the idiom for skipping a step.
3. No rank takes more than ``max_steps`` allows, no period lacks its checkpoint, and a resume is exact.

CI runs a sample, ``make test-long`` the draws that once failed, and ``make loops`` all of them.
"""

import multiprocessing
import re
from dataclasses import asdict, replace
from functools import cache
from itertools import batched, chain, combinations, product

import pytest

import tests.harness  # noqa: F401  (configures the fork server)
from tests.loops.outcomes import DRAWS, LONGEST_SERIES, outcomes_of, recorded
from tests.loops.programs import FIRST_WITH_FEATURES, SAVE_EVERY, Program
from tests.loops.schedulers import COUNTING, GIVEN_A_METRIC, KINDS, OTHER_KINDS

CHOSEN = 1, 4, 7, 9, 11, 13, 54, 55, 80, 109, 123, 249, 282, 300, 313, 314, 335, 339, 341, 344, 352, 358
"""Draws with all loops, schedules and kinds of collectives."""

FOR_ALL_PAIRS = (
    *(2, 12, 14, 25, 32, 40, 56, 59, 65, 76, 83, 93, 104, 111, 118, 119, 129, 154, 161, 162, 163, 168, 173, 196),
    *(201, 214, 218, 222, 225, 231, 233, 234, 242, 244, 246, 253, 254, 266, 281, 291, 305, 306, 307, 320, 329, 331),
    *(340, 346, 360, 365, 370, 375, 385, 397, 403, 408, 410, 416, 422, 428, 436, 451, 458, 467, 469, 478, 488, 489),
    *(499, 502, 503, 509, 512, 515, 520, 524, 526, 527, 530, 540, 547, 556, 564, 565, 571, 585, 598),
)
"""Few and cheap further draws, with which every two values of options meet that meet in any draw."""

SAMPLE = CHOSEN + FOR_ALL_PAIRS
"""The draws that CI runs."""

ONCE_FAILED = (
    *(17, 18, 34, 44, 49, 52, 64, 67, 100, 105, 106, 112, 121, 126, 134, 135, 136, 137, 139, 141, 147, 152, 157, 158),
    *(159, 165, 167, 169, 174, 181, 182, 194, 195, 197, 204, 205, 210, 232, 251, 258, 284, 286, 288, 299, 342, 345),
    *(350, 351, 359, 364, 372, 373, 378, 382, 386, 387, 388, 418, 419, 421, 426, 427, 434, 437, 439, 454, 455, 459),
    *(462, 463, 464, 465, 466, 468, 475, 495, 496, 497, 500, 501, 506, 510, 513, 516, 518, 522, 523, 533, 542, 549),
    *(553, 557, 560, 568, 574, 577, 579, 580, 583, 587, 589, 591, 593, 596),
)
"""The further draws that 0.13 or 0.14 fails, that 0.12 broke, or that have shown a fault since. Add any that does."""

OTHERS = tuple(seed for seed in range(DRAWS) if seed not in SAMPLE + ONCE_FAILED)
MARKS = dict.fromkeys(ONCE_FAILED, pytest.mark.slow) | dict.fromkeys(OTHERS, pytest.mark.exhaustive)

PARTS = [
    part
    for seeds, ranks in product((SAMPLE, ONCE_FAILED, OTHERS), (1, 2, 3))
    for part in batched((seed for seed in seeds if Program.drawn(seed).ranks == ranks), LONGEST_SERIES, strict=False)
]
"""The draws that share their processes."""

ADOPTING = 2, 1, 106, 176, 200, 309, 356, 587
"""Draws in which a scheduler follows adopted steps. They run again with each other kind; in CI, only the first does."""


@cache
def outcomes(seeds, schedulers=("lambda",)):
    """Return the outcomes of some draws with each of some schedulers, by scheduler and seed."""
    programs = [replace(Program.drawn(seed), scheduler=scheduler) for scheduler in schedulers for seed in seeds]
    found = outcomes_of(programs, multiprocessing.get_context("forkserver"))
    return {(program.scheduler, program.seed): outcome for program, outcome in found.items()}


def pairs_of_options(seeds):
    """Return the pairs of options' values in some draws. Of a drawn step or rank, only its presence counts."""
    pairs = set()
    for program in map(Program.drawn, seeds):
        options = {name: value for name, value in asdict(program).items() if name not in ("seed", "skips")}
        options["skipping"] = bool(program.skipping), program.skips_alone
        options |= {"max_steps": program.max_steps >= 0, "lengths": bool(program.lengths)}
        pairs.update(combinations(options.items(), 2))
    return pairs


def ends_equal(outcome):
    return outcome["end"] == "ends" and len(set(outcome["weights"])) == 1


def resumes_exactly(outcome):
    return ends_equal(outcome) and outcome["resumed"] == outcome["weights"]


def overruns(program, outcome):
    """Return whether a rank has stepped further than DDP can, which ends the batch in which it reaches max_steps."""
    if program.max_steps < 0 or program.simulated:
        return False
    return max(*outcome["updates"], *chain(*outcome["schedulers"])) >= program.max_steps + program.optimizers


def saved_periods(outcome):
    return {int(step) // SAVE_EVERY for step in re.findall(r"step=(\d+)", outcome["checkpoints"][0])}


def misses_saves(program, outcome):
    """Return whether ranks whose steps differ have left a period without its checkpoint, once one was possible.

    With several optimizers, ``global_step`` passes over the multiples of the period, as under DDP.
    """
    if program.steps_together or program.optimizers > 1 or not {"step", "monitored"} & set(program.saves):
        return False
    saved, last = saved_periods(outcome), outcome["global_step"][0] // SAVE_EVERY
    first = min(saved, default=last + 1) if "monitored" in program.saves else 1
    return not saved.issuperset(range(first, last + 1))


def draws(seeds):
    """Run a test for some draws. CI runs those of the sample."""
    cases = [(seed, part) for part in PARTS for seed in part if seed in seeds]
    marked = [pytest.param(*case, id=str(case[0]), marks=MARKS.get(case[0], ())) for case in cases]
    return pytest.mark.parametrize(("seed", "part"), marked)


pytestmark = pytest.mark.processes


def test_the_parts_have_each_draw_once():
    assert sorted(chain(*PARTS)) == [*range(DRAWS)]


def test_the_sample_has_every_pair_of_options_that_any_draw_has():
    assert pairs_of_options(SAMPLE) == pairs_of_options(range(DRAWS))


@pytest.mark.parametrize("scheduler", OTHER_KINDS)
@pytest.mark.parametrize(
    "seeds", [pytest.param(ADOPTING[:1], id="sample"), pytest.param(ADOPTING[1:], id="others", marks=pytest.mark.slow)]
)
def test_another_kind_of_scheduler_follows_adopted_steps_only_if_it_counts_them_and_changes_no_step(seeds, scheduler):
    found = outcomes(seeds, tuple(KINDS))
    for seed in seeds:
        outcome, usual = found[scheduler, seed], found["lambda", seed]
        assert usual["schedulers"] != usual["steps"], "no step is adopted"
        assert ends_equal(outcome), (seed, outcome)
        assert "resumed" not in usual or resumes_exactly(outcome), (seed, outcome)
        for key in ("steps", "updates", "global_step", "checkpoints"):
            assert outcome[key] == usual[key], (seed, key)
        if scheduler in COUNTING:
            assert outcome["schedulers"] == usual["schedulers"], seed
            assert outcome["weights"] == pytest.approx(usual["weights"], rel=1e-9), seed
        elif scheduler in GIVEN_A_METRIC:
            assert outcome["schedulers"] == outcome["steps"], seed


def test_a_scheduler_that_cannot_follow_an_adopted_step_resumes_at_its_own_ranks_position():
    (outcome,) = outcomes((587,), ("given the loss",)).values()
    assert outcome["schedulers"] == [[15], [16]]
    assert resumes_exactly(outcome), outcome


@draws([seed for seed, outcome in recorded().items() if outcome["end"] == "ends"])
def test_a_program_that_ddp_can_train_has_its_steps_and_checkpoints(seed, part):
    outcome, with_ddp = outcomes(part)["lambda", seed], recorded()[seed]
    for key in {"steps", "global_step", "schedulers"} & with_ddp.keys():
        assert outcome.get(key) == with_ddp[key], outcome
    if seed >= FIRST_WITH_FEATURES:
        ours, of_ddp = (set(each["checkpoints"][0].split()) for each in (outcome, with_ddp))
        passes_over_saves = Program.drawn(seed).optimizers > 1  # DDP does not make up for them
        assert ours >= of_ddp if passes_over_saves else ours == of_ddp


@draws(range(DRAWS))
def test_a_program_ends_soundly_unless_the_limits_list_it(seed, part):
    program, outcome = Program.drawn(seed), outcomes(part)["lambda", seed]
    if outcome["end"] == "ends":
        assert ends_equal(outcome)
        assert len(set(outcome["global_step"])) == 1
        if "updates" in outcome:
            assert not overruns(program, outcome), outcome
            assert not misses_saves(program, outcome), outcome
        if program.resumes and program.schedule in ("every batch", "accumulation"):  # no gradient is pending
            assert resumes_exactly(outcome), outcome
    elif seed >= FIRST_WITH_FEATURES:
        assert "step" in program.own_call, outcome
        assert program.skips_alone, outcome
        assert "wait for each other in different places" in outcome.get("error", ""), outcome
    else:
        assert program.may_miss_a_collective, outcome
        if program.collective != "compiled":  # then the error follows the timeout
            assert "optimizer.zero_grad() and then optimizer.step()" in outcome.get("error", ""), outcome
