"""The drawn programs keep working, in this order of precedence.

1. A program in which no rank skips alone takes 0.11's steps, with its weights.
2. Whatever ended under an earlier release still ends, with equal ranks.
3. Any other program ends too, or raises an error that names the step and the idiom.
"""

import multiprocessing
from functools import cache

import pytest

import tests.harness  # noqa: F401  (configures the fork server)
from tests.loops.outcomes import DRAWS, RELEASES, outcomes_of, recorded
from tests.loops.programs import Program

SAMPLE = 1, 4, 7, 9, 11, 13, 54, 55, 80, 123, 249, 282
"""The draws that CI runs: all loops, schedules and kinds of collectives, and several that 0.13 fails."""

OTHERS = [seed for seed in range(DRAWS) if seed not in SAMPLE]
PARTS = [SAMPLE, *(tuple(OTHERS[start : start + 20]) for start in range(0, len(OTHERS), 20))]

# These ended under 0.13, which waited for the others in each unusual batch without a step. Rule 1 forbids that wait.
LOST = {
    **dict.fromkeys((44, 139, 169), "a rank skips alone beside a compiled collective, which no meeting precedes"),
    **dict.fromkeys((13, 197), "a rank skips alone, and its global_step decides on a collective"),
    210: "a rank skips alone, and returns before a collective that the others run",
}


@cache
def outcomes(part):
    return outcomes_of([*map(Program.drawn, part)], multiprocessing.get_context("forkserver"))


def ends_equal(outcome):
    return outcome["end"] == "ends" and len(set(outcome["weights"])) == 1


def resumes_exactly(outcome):
    return ends_equal(outcome) and outcome["resumed"] == outcome["weights"]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("seed", "part"),
    [
        pytest.param(seed, part, id=str(seed), marks=[pytest.mark.slow] * (part is not SAMPLE))
        for part in PARTS
        for seed in part
    ],
)
def test_a_drawn_program_does_what_the_order_of_precedence_says(seed, part):
    program, outcome = Program.drawn(seed), outcomes(part)[seed]
    earlier = [recorded(release)[seed] for release in RELEASES]
    if not program.skips_alone and ends_equal(earlier[0]):
        assert outcome.get("steps") == earlier[0]["steps"], outcome
        assert outcome["weights"] == pytest.approx(earlier[0]["weights"], rel=1e-9)
    if (with_ddp := recorded("ddp").get(seed, {})).get("end") == "ends":
        assert (outcome.get("steps"), outcome.get("global_step")) == (with_ddp["steps"], with_ddp["global_step"])
    if outcome["end"] == "ends":
        assert ends_equal(outcome)
        assert len(set(outcome["global_step"])) == 1
        has_no_gradient_pending = program.schedule in ("every batch", "accumulation")
        if program.resumes and (has_no_gradient_pending or any(map(resumes_exactly, earlier))):
            assert resumes_exactly(outcome)
        assert seed not in LOST
    else:
        assert seed in LOST or not any(map(ends_equal, earlier)), outcome
        if program.collective != "compiled":  # then the error follows the timeout
            assert "optimizer.zero_grad() and then optimizer.step()" in outcome.get("error", ""), outcome
