"""Separates the rows of the recipes' published tables from all others, and shows the others in tables of their own."""

from benchmarks.recipe_rows import check_row, is_described
from benchmarks.result_rows import Row, grouped, read_rows
from docs.figures import tables
from docs.figures.tables import by_seed, markdown, mean, stamped, versus
from recipes.report import escapes

FILES = "papers/runs", "accuracy/cifar10_long"

CIFAR10 = "10 classes, 50,000 training images, 10,000 test images, JPEG-compressed pixels"
CIFAR10_SUBSET = CIFAR10.replace("50,000 training images", "2,304 training images, 47,696 validation images")
MNIST = "10 classes, 60,000 training images, 10,000 test images"
MULTI30K = (
    "29,000 training sentences, 1,014 validation sentences, 1,000 test sentences, 1,176 dictionary entries, "
    "raw references"
)

PUBLISHED_DATA = {
    **dict.fromkeys(("cifar10_scaled", "cifar10_gossip", "cifar10_long", "squarm_scaled"), CIFAR10),
    **dict.fromkeys(("mnist_apmsqueeze", "mnist_qprsgd", "mnist_slowmo", "mnist_squarm"), MNIST),
    **dict.fromkeys(("multi30k_scaled", "multi30k_long"), MULTI30K),
    "cifar10_small_network": CIFAR10,
    "cifar10_fit": CIFAR10_SUBSET,
    "imagenet_scaled": "200 classes, 100,000 training images, 10,000 test images",
}
"""The inventory of each published table's data."""

CONDITIONS = "table", "shortened", "settings", "inventory", "model", "metric", "machine", "commit"
"""The columns in which the rows of one contributed table agree."""

UNDESCRIBED = dict.fromkeys(("inventory", "model", "paper_value", "paper_metric", "tuned", "shortened", "deviations"))


def _separated(name: str) -> tuple[list[Row], list[Row]]:
    """Return a file's rows that belong to a published table, and the rest. Of the runs of a seed, the first belongs."""
    own, others, seen = [], [], set()
    for row in read_rows(tables.RESULTS / f"{name}.jsonl", check_row):
        data = PUBLISHED_DATA.get(row["table"])
        is_in_place = (row["table"] == "cifar10_long") == name.endswith("cifar10_long")
        run = row["table"], row["strategy"], row["settings"], row["seed"]
        is_other = is_described(row) and (row["settings"] or row["inventory"] != data)
        if data is None or not is_in_place or is_other or run in seen:
            others.append(row)
            continue
        own.append(row)
        if row["seed"] is not None:
            seen.add(run)
    return own, others


def published(name: str, **where: object) -> list[Row]:
    """Return the rows of the published tables in ``recipes/results/NAME.jsonl`` that have the given values."""
    own, _ = _separated(name)
    return [row for row in own if where.items() <= row.items()]


def contributed() -> str:
    """Return a table for each set of conditions under which the other rows were trained."""
    rows = [UNDESCRIBED | row for name in FILES for row in _separated(name)[1] if not row.get("summary")]
    sections = [f"{_caption(own[0])}\n\n{_table(own)}" for own in grouped(rows, *CONDITIONS).values()]
    return "\n\n".join(sections) or "No such run has been contributed yet."


def _caption(row: Row) -> str:
    title = row["table"] + (", shortened" if row["shortened"] else "")
    sentences = [f"{row['model'] or 'An unrecorded model'} on {row['inventory'] or 'unrecorded data'}."]
    if row["settings"]:
        sentences.append(f"Changed settings: {row['settings']}.")
    return f"**{escapes.markdown(title)}:** {escapes.markdown(' '.join(sentences))}"


def _table(rows: list[Row]) -> str:
    """Return a line per strategy and tuned setting. The paper's figure stands only beside runs that do not deviate."""
    first_of_seeds = [same[0] for same in grouped(rows, "strategy", "tuned", "seed").values()]
    runs, lines = grouped(first_of_seeds, "strategy", "tuned"), []
    for (name, tuned), own in runs.items():
        bases = [base for (other, _), base in runs.items() if f"slowmo_{other}" == name]
        gain = versus(own, bases[0], "value", 2) if len(bases) == 1 else ""
        labels = map(escapes.markdown, (name, tuned or ""))
        cost = own[0]["steps"], mean(own, "seconds", 0, interval=False), len(by_seed(own, "value"))
        lines.append((*labels, mean(own, "value", 2), gain, _in_the_paper(own), *cost))
    metric = escapes.markdown(rows[0]["metric"])
    headings = "row", "tuned", metric, "gain of SlowMo", "in the paper", "steps", "seconds per run", "seeds"
    machine = escapes.markdown(rows[0]["machine"] or "")
    return stamped(markdown(headings, lines, labels=2), [row | {"machine": machine} for row in rows])


def _in_the_paper(rows: list[Row]) -> str:
    """Return the paper's figure, and these runs' value of its metric if that is another."""
    if any(row["deviations"] for row in rows):
        return "not comparable"
    value, metric = rows[0]["paper_value"], rows[0]["paper_metric"]
    if value is None:
        return ""
    ours = mean(rows, metric, 2) if metric else ""
    return f"{value:.2f}" + (f" (here {ours} in {escapes.markdown(metric)})" if ours else "")
