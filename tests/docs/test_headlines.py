"""The figures in the handwritten sentences of the README, the results and the limits follow from the rows."""

import re
from math import ceil
from statistics import median

import pytest

from benchmarks.accuracy.rows import TEN
from benchmarks.result_rows import grouped
from benchmarks.step_time.timing import ALONE
from docs.figures import PASSAGE, accuracy, race, speed
from docs.figures.recipe_runs import published
from docs.figures.tables import estimate, load, paired
from tests.docs.pages import ROOT

README, RESULTS, LIMITS = "README.md", "docs/results.md", "docs/limits.md"
WORDS = {"a": 1, "one": 1, "two": 2, "three": 3, "four": 4, "five": 5, "ten": 10}
WORDS |= {"twice": 2, "third": 3, "quarter": 4, "seventh": 7, "hundredth": 100}


def difference(rows, strategy, baseline="ddp"):
    runs = grouped(rows, "strategy")
    return paired(runs[strategy], runs[baseline], "value").mean


def percent_of_loss(task, strategy):
    rows = accuracy.task_rows(task)
    return 100 * difference(rows, strategy) / estimate(grouped(rows, "strategy")["ddp"], "value").mean


def tasks_within_a_percent():
    """Count the tasks in which ``quantized`` is less than 1 % behind DDP, in the loss or else the accuracy."""
    gaps = {task: percent_of_loss(task, "quantized") for task in TEN}
    return sum((-gap if task.startswith("images") else gap) < 1 for task, gap in gaps.items())


def test_quantized_usually_adds_under_one_percent_to_the_loss():
    assert "usually adds under 1 % to the loss" in (ROOT / README).read_text(encoding="utf-8")
    assert tasks_within_a_percent() > len(TEN) / 2


def percent_of_extra_steps(task):
    """Return by how much the shortest run of ``quantized`` that reaches DDP's mean loss is longer than DDP's."""
    ddp, runs = accuracy.task_rows(task, strategy="ddp"), accuracy.quantized_by_steps(task)
    enough = min(steps for steps, rows in runs.items() if paired(rows, ddp, "value").mean <= 0)
    return 100 * (enough / ddp[0]["steps"] - 1)


def points_lost_at_the_end(strategy, baseline="quantized"):
    return -difference(published("accuracy/cifar10_long", settings=""), strategy, baseline)


def points_lost_with_the_top_percent():
    runs = grouped(published("accuracy/cifar10_long"), "strategy", "settings")
    sparse = runs["squarm_sgd", "strategy.algorithm.compressor.fraction=0.01 strategy.algorithm.sync_every=5"]
    return -paired(sparse, runs["allreduce", ""], "value").mean


def points_lost_in_the_race():
    runs = grouped(race.final_runs(), "strategy")
    return max(paired(runs["ddp"], runs[strategy], "accuracy").mean for strategy in ("quantized", "lean"))


def percent_of_loss_on_shards():
    rows = load("accuracy/shards", task="lora")
    return 100 * (estimate(rows, "sharded").mean / estimate(rows, "whole").mean - 1)


def tasks_of_lean(*, ahead):
    """Count the tasks in which ``lean`` is measurably ahead of DDP, or behind it."""
    count = 0
    for task in TEN:
        runs = grouped(accuracy.task_rows(task), "strategy")
        gap = paired(runs["lean"], runs["ddp"], "value")
        is_better = gap.mean > 0 if task.startswith("images") else gap.mean < 0  # accuracies, or else losses
        count += gap.is_seen and is_better == ahead
    return count


def points_lost_with_disjoint_classes():
    return -difference(accuracy.task_rows("images_sorted"), "lean, every 2")


def points_lost_by(workers, strategy):
    best_rate = {32: 1, 64: 2}[workers]
    return -difference(accuracy.task_rows("images_adamw", best_rate, workers=workers), strategy)


def byte_ratio(strategy, baseline):
    runs = grouped(race.final_runs(), "strategy")
    return estimate(runs[baseline], "mb_sent").mean / estimate(runs[strategy], "mb_sent").mean


def memory_over_ddps(strategy):
    rows = load("memory/peaks", device="gpu", model="float32", workers=2, shrink=1)
    peaks = {row["strategy"]: row["all"] for row in rows}
    return peaks[strategy] / peaks["ddp"]


def percent_of_ddps_time(strategy, rate):
    (rows,) = (rows for (link, _), rows in race.timed_runs().items() if link == rate)
    runs = grouped(rows, "strategy")
    return 100 * estimate(runs[strategy], "seconds").mean / estimate(runs["ddp"], "seconds").mean


def step_time_ratios(rows, strategy, baseline):
    """Yield the ratio of two median step times for each machine, model and link."""
    for own in grouped(rows, "machine", "model", "rate").values():
        seconds = speed.seconds_by_strategy(own)
        yield seconds[strategy] / seconds[baseline]


def slowdowns_of_the_larger_models(strategy):
    rows = [row for row in load("speed/step_time", rate=100e6) if row["model"] in ("gpt_10m", "resnet18")]
    return step_time_ratios(rows, strategy, ALONE)


def step_times_of_quantized(baseline):
    return step_time_ratios(load("speed/quantized"), "quantized", baseline)


def comparisons_of_slowmo(*signs):
    """Count the comparisons with a base algorithm that SlowMo has won (1), lost (-1) or left unresolved (0)."""
    runs = grouped(published("papers/runs", settings=""), "table", "strategy")
    pairs = [(runs.get((table, f"slowmo_{name}")), base) for (table, name), base in runs.items()]
    gains = [paired(slow, base, "value") for slow, base in pairs if slow]
    return sum(gain.is_seen * (1 if gain.mean > 0 else -1) in signs for gain in gains)


# The pages, a sentence with {} for its figure, and the figure.
HEADLINES = [
    ([README], "sends a {} of DDP's bytes", lambda: byte_ratio("quantized", "ddp")),
    ([README], "between a {} and a quarter", lambda: byte_ratio("quantized", "ddp, float16") // 1),
    ([README], "and a {} of the bytes of DDP's float16", lambda: byte_ratio("quantized", "ddp, float16") // 1 + 1),
    ([README], "to about a {} of the bytes", lambda: round(byte_ratio("lean", "ddp"), -2)),
    ([README], "in [{} of ten tasks]", lambda: len(TEN) - tasks_within_a_percent()),
    (
        [README],
        "interval of {} seeds",
        lambda: estimate(grouped(race.final_runs(), "strategy")["ddp"], "accuracy").seeds,
    ),
    ([README], "It added {} % and", lambda: percent_of_loss("recommender", "quantized")),
    ([README], "% and {} % in [two", lambda: percent_of_loss("new_token", "quantized")),
    ([README], "where {} % and", lambda: percent_of_extra_steps("recommender")),
    ([README], "% and {} % more steps", lambda: percent_of_extra_steps("new_token")),
    ([README], "it ended {} point of accuracy below", lambda: points_lost_at_the_end("lean")),
    ([README], "and `slowmo` {}. Dozens", lambda: points_lost_at_the_end("slowmo")),
    ([README], "an estimated {} % more with", lambda: 100 * (memory_over_ddps("quantized") - 1)),
    ([README], "up to {} as much with local steps", lambda: max(map(memory_over_ddps, ("slowmo", "lean")))),
    ([README], "Of [{} comparisons", lambda: comparisons_of_slowmo(-1, 0, 1)),
    ([README], "SlowMo won {} and", lambda: comparisons_of_slowmo(1)),
    ([README], "and lost {}, and", lambda: comparisons_of_slowmo(-1)),
    ([README], "and {} are unresolved", lambda: comparisons_of_slowmo(0)),
    ([README, LIMITS], "[lost {} points]", points_lost_with_disjoint_classes),
    ([RESULTS, LIMITS], "`squarm_sgd` lost {}", points_lost_with_the_top_percent),
    ([RESULTS], "Both end within {} point", lambda: ceil(points_lost_in_the_race())),
    ([RESULTS], "Local steps lost {} points where", points_lost_with_disjoint_classes),
    ([RESULTS], "take about {} % of DDP's time", lambda: round(percent_of_ddps_time("quantized", 100e6), -1)),
    ([RESULTS], "take about {} % of DDP's time", lambda: round(percent_of_ddps_time("lean", 100e6), -1)),
    ([RESULTS], "less than a {} at 25 Mbit/s", lambda: 100 // percent_of_ddps_time("quantized", 25e6)),
    ([RESULTS], "`lean` ends {} point below", lambda: points_lost_at_the_end("lean")),
    ([RESULTS], "cost more than {} points", lambda: points_lost_at_the_end("local_sgd", "allreduce") // 1),
    ([RESULTS], "but {} % in [`recommender`]", lambda: percent_of_loss("recommender", "quantized")),
    ([RESULTS], "and {} % in `new_token`", lambda: percent_of_loss("new_token", "quantized")),
    ([RESULTS], "DDP's loss with {} % more steps", lambda: percent_of_extra_steps("recommender")),
    ([RESULTS], "and `new_token` with {} % more", lambda: percent_of_extra_steps("new_token")),
    ([RESULTS], "`lean` is ahead in {} tasks", lambda: tasks_of_lean(ahead=True)),
    ([RESULTS], "tasks and behind in {}", lambda: tasks_of_lean(ahead=False)),
    ([RESULTS], "and `slowmo` loses {}", lambda: points_lost_by(64, "slowmo")),
    ([RESULTS], "DDP takes {} times as long", lambda: median(slowdowns_of_the_larger_models("ddp"))),
    ([RESULTS], "`lean` takes {} to", lambda: min(slowdowns_of_the_larger_models("lean_at_first"))),
    ([RESULTS], "to {} times as long in its first", lambda: max(slowdowns_of_the_larger_models("lean_at_first"))),
    ([RESULTS], "first stage, and {} to", lambda: min(slowdowns_of_the_larger_models("lean"))),
    ([RESULTS], "to {} in its last", lambda: max(slowdowns_of_the_larger_models("lean"))),
    ([RESULTS], "`quantized` takes [{} to", lambda: min(step_times_of_quantized("ddp_fp16"))),
    ([RESULTS], "to {} of the time of DDP's float16", lambda: max(step_times_of_quantized("ddp_fp16"))),
    ([RESULTS], "That is still {} to", lambda: min(step_times_of_quantized(ALONE))),
    ([RESULTS], "to {} times as long as training alone", lambda: max(step_times_of_quantized(ALONE))),
    ([LIMITS], "`lean` was behind DDP in {} of", lambda: tasks_of_lean(ahead=False)),
    ([LIMITS], "{} % of the loss with [LoRA", percent_of_loss_on_shards),
    ([LIMITS], "{} % in a recommender", lambda: percent_of_loss("recommender", "quantized")),
    ([LIMITS], "recommender and {} % in learning", lambda: percent_of_loss("new_token", "quantized")),
    ([LIMITS], "`lean` by {} point", lambda: points_lost_at_the_end("lean")),
    ([LIMITS], "`slowmo` by {}, and", lambda: points_lost_at_the_end("slowmo")),
    ([LIMITS], "`slowmo` lost {} points with 32", lambda: points_lost_by(32, "slowmo")),
    ([LIMITS], "workers and {} with 64", lambda: points_lost_by(64, "slowmo")),
    ([LIMITS], "`lean` lost {} with 64", lambda: points_lost_by(64, "lean")),
    ([LIMITS], "by {} % of the loss in fine-tuning", lambda: percent_of_loss("photos", "lean")),
    ([LIMITS], "{} % in classifying rare words", lambda: percent_of_loss("bag_of_words", "lean")),
    ([LIMITS], "words, and {} % in learning", lambda: percent_of_loss("new_token", "lean")),
]


@pytest.mark.parametrize(("pages", "sentence", "figure"), HEADLINES, ids=[each[1] for each in HEADLINES])
def test_a_headline_figure_is_the_rounded_result_of_its_rows(pages, sentence, figure):
    pattern = re.escape(sentence).replace(r"\{\}", r"(\d+\.\d+|\w+)")
    for page in pages:
        written = re.findall(pattern, PASSAGE.sub("", (ROOT / page).read_text(encoding="utf-8")))
        assert written, f"{page} has another sentence now"
        for text in written:
            assert float(WORDS.get(text, text)) == round(figure(), len(text.partition(".")[2])), page
