"""The figures in the handwritten sentences of the README, the results and the limits follow from the rows."""

import re

import pytest

from benchmarks.result_rows import grouped
from docs.figures import PASSAGE, accuracy, race
from docs.figures.recipe_runs import published
from docs.figures.tables import estimate, paired
from tests.docs.pages import ROOT

README, RESULTS, LIMITS = "README.md", "docs/results.md", "docs/limits.md"
WORDS = {"a": 1, "one": 1, "two": 2, "three": 3, "four": 4, "third": 3, "quarter": 4, "seventh": 7}


def difference(rows, strategy, baseline="ddp"):
    runs = grouped(rows, "strategy")
    return paired(runs[strategy], runs[baseline], "value").mean


def percent_of_loss(task, strategy):
    rows = accuracy.task_rows(task)
    return 100 * difference(rows, strategy) / estimate(grouped(rows, "strategy")["ddp"], "value").mean


def points_lost_at_the_end(strategy, baseline="quantized"):
    return -difference(published("accuracy/cifar10_long", settings=""), strategy, baseline)


def points_lost_with_disjoint_classes():
    return -difference(accuracy.task_rows("images_sorted"), "lean, every 2")


def points_lost_by(workers, strategy):
    best_rate = {32: 1, 64: 2}[workers]
    return -difference(accuracy.task_rows("images_adamw", best_rate, workers=workers), strategy)


def bytes_saved_by_quantized(baseline):
    runs = grouped(race.final_runs(), "strategy")
    return estimate(runs[baseline], "mb_sent").mean / estimate(runs["quantized"], "mb_sent").mean


def percent_of_ddps_time(strategy, rate):
    (rows,) = (rows for (link, _), rows in race.timed_runs().items() if link == rate)
    runs = grouped(rows, "strategy")
    return 100 * estimate(runs[strategy], "seconds").mean / estimate(runs["ddp"], "seconds").mean


def comparisons_of_slowmo(*signs):
    """Count the comparisons with a base algorithm that SlowMo has won (1), lost (-1) or left unresolved (0)."""
    runs = grouped(published("papers/runs", settings=""), "table", "strategy")
    pairs = [(runs.get((table, f"slowmo_{name}")), base) for (table, name), base in runs.items()]
    gains = [paired(slow, base, "value") for slow, base in pairs if slow]
    return sum(gain.is_seen * (1 if gain.mean > 0 else -1) in signs for gain in gains)


# The pages, a sentence with {} for its figure, and the figure.
HEADLINES = [
    ([README], "sends a {} of DDP's bytes", lambda: bytes_saved_by_quantized("ddp")),
    ([README], "between a {} and a quarter", lambda: bytes_saved_by_quantized("ddp, float16") // 1),
    ([README], "and a {} of the bytes of DDP's float16", lambda: bytes_saved_by_quantized("ddp, float16") // 1 + 1),
    ([README], "It added {} % and", lambda: percent_of_loss("recommender", "quantized")),
    ([README], "% and {} % in [two", lambda: percent_of_loss("new_token", "quantized")),
    ([README], "it ended {} point of accuracy below", lambda: points_lost_at_the_end("lean")),
    ([README], "and `slowmo` {}. Dozens", lambda: points_lost_at_the_end("slowmo")),
    ([README], "Of [{} comparisons", lambda: comparisons_of_slowmo(-1, 0, 1)),
    ([README], "SlowMo won {} and", lambda: comparisons_of_slowmo(1)),
    ([README], "and lost {}, and", lambda: comparisons_of_slowmo(-1)),
    ([README], "and {} are unresolved", lambda: comparisons_of_slowmo(0)),
    ([README, LIMITS], "[lost {} points]", points_lost_with_disjoint_classes),
    ([RESULTS], "Local steps lost {} points where", points_lost_with_disjoint_classes),
    ([RESULTS], "take about {} % of DDP's time", lambda: round(percent_of_ddps_time("quantized", 100e6), -1)),
    ([RESULTS], "take about {} % of DDP's time", lambda: round(percent_of_ddps_time("lean", 100e6), -1)),
    ([RESULTS], "less than a {} at 25 Mbit/s", lambda: 100 // percent_of_ddps_time("quantized", 25e6)),
    ([RESULTS], "`lean` ends {} point below", lambda: points_lost_at_the_end("lean")),
    ([RESULTS], "cost more than {} points", lambda: points_lost_at_the_end("local_sgd", "allreduce") // 1),
    ([RESULTS], "but {} % in [`recommender`]", lambda: percent_of_loss("recommender", "quantized")),
    ([RESULTS], "and {} % in `new_token`", lambda: percent_of_loss("new_token", "quantized")),
    ([LIMITS], "by {} % in a small language model", lambda: percent_of_loss("characters", "quantized")),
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
