"""The generated passages. Each public function returns one as Markdown."""

from __future__ import annotations

import json
import re
from dataclasses import fields, is_dataclass
from typing import Any

from docs.figures.result_files import Row, markdown, number, parsed, read, rows, tables, tasks, version

VERSUS = "vs. `ddp`"
LONG = "cifar10_long/table.md"

TEN_TASKS = {
    "images_sgd": ("CIFAR-10, 21,000 parameters, SGD", "accuracy, %"),
    "images_adamw": ("the same with AdamW", "accuracy, %"),
    "characters": ("a character-level GPT on Multi30k's captions", "bits per character"),
    "translation": ("a small GPT translates Multi30k into German", "bits per word"),
    "captions": ("MiniLM's last layers predict a masked word", "loss"),
    "lora": ("the same with LoRA", "loss"),
    "photos": ("a pretrained ResNet-18's last block learns CIFAR-10", "loss"),
    "new_token": ("one new embedding row in a frozen model, synthetic", "squared error"),
    "bag_of_words": ("classifying bags of mostly rare words, synthetic", "loss"),
    "recommender": ("a matrix-factorization recommender, synthetic", "squared error"),
}

FURTHER_RUNS = (
    ("captions_at_5e-5", "MiniLM at 5e-5, loss", "captions --rate-factor 0.05"),
    ("distilgpt2", "all of DistilGPT2 at 5e-5, loss", "distilgpt2 --seeds 1"),
    ("32_workers", "CIFAR-10, AdamW, 32 workers, %", "images_adamw --workers 32"),
    ("long_tasks", "CIFAR-10, AdamW, 4,000 steps, %", "images_long"),
    ("long_tasks", "characters, 4,000 steps, bits", "characters_long"),
)


def _stamped(text: str, *files: str) -> str:
    return f"{text}\n\n*Measured with version {version(*files)}.*"


def table(file: str, index: str = "0") -> str:
    """Return one of a result file's tables as it is."""
    return _stamped(tables(file)[int(index)], file)


# The README -----------------------------------------------------------------------------------------------------------


def headline() -> str:
    """Return the outcome of the race, and name any method that is both faster and more accurate than ``lean``."""
    ends = rows("race/table.md")
    alone = ends.pop("no communication")
    minutes = {name: number(row["minutes"]) for name, row in ends.items()}
    accuracy = {name: number(row["test accuracy, %"]) for name, row in ends.items()}
    text = (
        f"`lean` ends at {accuracy['lean']} % after {minutes['lean']} minutes, `slowmo` at {accuracy['slowmo']} % "
        f"after {minutes['slowmo']}, and `ddp` at {accuracy['ddp']} % after {minutes['ddp']}.\n"
        f"Training without communication takes {alone['minutes']} minutes, and ends at {alone['test accuracy, %']} %."
    )
    for name in ends:
        if minutes[name] < minutes["lean"] and accuracy[name] > accuracy["lean"]:
            text += f"\n**`{name}` is faster and more accurate than `lean`:** {accuracy[name]} % after {minutes[name]}."
    return text


def eight_workers() -> str:
    """Return what ``lean`` and ``slowmo`` cost and save in ``cifar10_long``."""
    ends = _ends_of_training()
    ddp, lean, slowmo = ends["allreduce"], ends["lean"], ends["slowmo"]
    return (
        "With [eight simulated workers and a small ResNet](docs/results.md#the-end-of-training), `lean` ends at "
        f"{lean['difference']} points against DDP's {number(ddp['test/accuracy, %']):.1f} %, with {_share(lean, ddp)} "
        f"of its bytes.\n`slowmo` ends at {slowmo['difference']}, with {_share(slowmo, ddp)}."
    )


def papers() -> str:
    """Return a row for each of four papers, with its main figure and the condition that most limits it."""
    gains, speed = rows("slowmo/cifar10.md", 1), rows("speed_claims/table.md")
    local, gossip = gains["local_sgd"]["difference"], gains["sgp"]["difference"]
    slowmo = f"{local} points over Local SGD on CIFAR-10; {gossip} over gossip, in which workers average with one peer"

    ends = _ends_of_training()
    quantized, sparse = ends["qprsgd"], ends["squarm_sgd"]
    qprsgd = f"{_share(quantized, ends['local_sgd'])} of Local SGD's bytes on CIFAR-10; {quantized['difference']} "
    qprsgd += f"points against DDP, where Local SGD has {ends['local_sgd']['difference']}"
    squarm = f"{_share(sparse, ends['allreduce'], 'MB of payload')} of DDP's payload on CIFAR-10, and "
    squarm += f"{_share(sparse, ends['allreduce'])} of its total bytes; **{sparse['difference']} points** with its "
    squarm += "defaults, which send too little for this run"

    bert = tasks("apmsqueeze_bert")["captions"]
    slow, fast = (number(speed["apmsqueeze, 15 % warm-up"][link]) for link in ("100 Mbit/s", "1 Gbit/s"))
    apmsqueeze = f"{_share(bert['apmsqueeze'], bert['ddp'], 'MB sent')} of DDP's bytes in fine-tuning a BERT; "
    apmsqueeze += f"{bert['apmsqueeze'][VERSUS]} in the loss. With a small GPT and a shorter warm-up, {slow:.1f} times "
    apmsqueeze += f"DDP's speed at 100 Mbit/s, but {fast:.1f} at 1 Gbit/s"

    lines = [
        ("[SlowMo](recipes/results/slowmo/README.md)", "slow momentum on the workers' average", slowmo),
        ("[QPRSGD](docs/results.md#the-end-of-training)", "local steps with quantized messages", qprsgd),
        ("[SQuARM-SGD](docs/results.md#why-squarm_sgd-fails)", "gossip of sparse, quantized changes", squarm),
        ("[APMSqueeze](docs/results.md#apmsqueeze-on-a-bert)", "Adam with 1-bit momentum after a warm-up", apmsqueeze),
    ]
    return markdown(("paper", "idea", "our result, ± a 95 % interval"), lines, labels=3)


def _share(part: Row, whole: Row, column: str = "MB sent per worker") -> str:
    return f"{100 * number(part[column]) / number(whole[column]):.2g} %"


# The results ----------------------------------------------------------------------------------------------------------


def end_of_training() -> str:
    """Return each preset's accuracy, loss and bytes in ``cifar10_long``, against all-reduce over the same optimizer."""
    lines = []
    for name, row in _ends_of_training().items():
        columns = "test/accuracy, %", "difference", "train/epoch_loss", "MB sent per worker", "MB of payload"
        lines.append((f"`{name}`", *(row[column] for column in columns)))
    headings = "row", "test accuracy, %", "vs. all-reduce", "training loss", "MB sent per worker", "of which payload"
    return _stamped(markdown(headings, lines), LONG)


def _ends_of_training() -> dict[str, Row]:
    """Return the rows of ``cifar10_long`` by their accuracy, with the two over Adam last, and their differences."""
    by_accuracy = sorted(rows(LONG).items(), key=lambda item: -number(item[1]["test/accuracy, %"]))
    ends = {name: row | {"difference": row["vs. allreduce"]} for name, row in by_accuracy}
    (over_adam,) = re.findall(r"apmsqueeze vs\. allreduce_adam: ([-+][\d.]+ ± \d+\.\d+)", read(LONG))
    for name, difference in (("allreduce_adam", ends["allreduce"]["difference"]), ("apmsqueeze", over_adam)):
        ends[name] = ends.pop(name) | {"difference": difference}
    return ends


def other_settings() -> str:
    """Return the runs of ``cifar10_long`` with a changed setting, beside those with the defaults and the same seed."""
    file, lines = "cifar10_long/other_settings.md", []
    for name, row in rows(file).items():
        settings = [f"`{part}`" for part in name.split(", ") if not part.startswith(("workers=", "trainer="))]
        lines.append((", ".join(settings), row["test/accuracy, %"], row["train/epoch_loss"], row["MB sent per worker"]))
    headings = "row", "test accuracy, %", "training loss", "MB sent per worker"
    return _stamped(markdown(headings, sorted(lines)), file)


def ten_tasks() -> str:
    """Return ``lean``'s difference to DDP in each task, at DDP's best rate and at a tenth of it."""
    best, tenth = tasks("ten_tasks"), tasks("tenth_of_the_rate")
    lines = []
    for task, (description, measure) in TEN_TASKS.items():
        differences = best[task]["lean"][VERSUS], tenth[task]["lean"][VERSUS]
        lines.append((f"`{task}`: {description}", measure, best[task]["ddp"]["test"].split()[0], *differences))
    headings = "task", "measure", "`ddp`", "`lean`", "at a tenth of the rate"
    return _stamped(markdown(headings, lines, labels=2), "ten_tasks/table.md", "tenth_of_the_rate/table.md")


def quantized_tasks() -> str:
    """Return ``quantized``'s difference to DDP in the ten tasks, and with classes sorted by worker."""
    measures = {task: measure for task, (_, measure) in TEN_TASKS.items()} | {"images_sorted": "accuracy, %"}
    lines = [
        (f"`{name}`", measures[name], task["ddp"]["test"].split()[0], task["quantized"][VERSUS])
        for name, task in (tasks("quantized") | tasks("quantized", 1)).items()
    ]
    return _stamped(markdown(("task", "measure", "`ddp`", "`quantized`"), lines, labels=2), "quantized/table.md")


def quantized_step_time() -> str:
    """Return the step time of ``quantized`` for each model, and its ratio to that of DDP's other hooks."""
    file, lines = "quantized/step_time.md", []
    for index, model in enumerate(re.findall(r"^## (\w+)", read(file), re.MULTILINE)):
        found = rows(file, index)
        column = next(heading for heading in found["quantized"] if heading.endswith(": ms"))
        ms = {name: number(row[column]) for name, row in found.items()}
        ratios = (f"{ms['quantized'] / ms[name]:.2f}" if name in ms else "" for name in ("ddp, float16", "ddp_noop"))
        times = (f"{ms[name]:.0f}" for name in ("training alone", "quantized"))
        lines.append((f"`{model}`", column.removesuffix(": ms"), *times, *ratios))
    headings = "model", "link", "alone, ms", "`quantized`, ms", "÷ float16 hook", "÷ DDP without any all-reduce"
    return _stamped(markdown(headings, lines, labels=2), file)


def further_runs() -> str:
    """Return ``lean``'s difference to DDP in variants of the ten tasks."""
    lines = []
    for folder, description, options in FURTHER_RUNS:
        task, link = tasks(folder)[options.split()[0]], f"[{description}](../recipes/results/{folder}/table.md)"
        lines.append((link, f"`--task {options}`", task["ddp"]["test"].split()[0], task["lean"][VERSUS]))
    files = (f"{folder}/table.md" for folder, _, _ in FURTHER_RUNS)
    return _stamped(markdown(("further runs", "options", "`ddp`", "`lean`"), lines, labels=2), *files)


def muon() -> str:
    """Return the difference of DDP over Muon to DDP over AdamW."""
    lines = [(f"`{name}`", TEN_TASKS[name][1], task["ddp, Muon"][VERSUS]) for name, task in tasks("muon").items()]
    return _stamped(markdown(("task", "measure", "`ddp` over Muon"), lines, labels=2), "muon/table.md")


def many_workers() -> str:
    """Return ``lean``'s difference to DDP with dozens of workers over SGD."""
    lines = []
    for index, setting in enumerate([("32", "DDP's best"), ("64", "DDP's best"), ("32", "a tenth of it")]):
        task = tasks("many_workers_sgd", index)["images_sgd"]
        lines.append((*setting, task["ddp"]["test"].split()[0], task["lean"][VERSUS]))
    headings = "workers", "learning rate", "`ddp`", "`lean`"
    return _stamped(markdown(headings, lines, labels=2), "many_workers_sgd/table.md")


def distant_nodes() -> str:
    """Return each strategy's step time over the round-trip time, with the ratio of ``slowmo-plan``'s estimate to it."""
    cell = "{ms per step} ({planned ÷ measured})"
    return _by_strategy("links/distant_nodes.md", heading="{round trip, ms} ms apart", cell=cell)


def gpu_memory() -> str:
    """Return each strategy's peak over all phases of a run, for each kind of model."""
    return _by_strategy("memory/gpu.md", heading="`{model}`", cell="{all}")


def _by_strategy(file: str, heading: str, cell: str) -> str:
    """Return a file's table with one row per strategy. ``heading`` and ``cell`` are templates of its columns."""
    found: dict[str, Row] = {}
    for row in parsed(tables(file)[0]):
        found.setdefault(row["strategy"], {})[heading.format_map(row)] = cell.format_map(row)
    headings = [*next(iter(found.values()))]
    lines = [(f"`{strategy}`", *(row[name] for name in headings)) for strategy, row in found.items()]
    return _stamped(markdown(("strategy", *headings), lines), file)


def trials(*files: str) -> str:
    """Return the scores of ``slowmo-tune`` over the learning rate, with each row's best in bold."""
    cells: dict[str, dict[float, str]] = {}
    for file in files:
        for name, search in json.loads(read(file)).items():
            for trial, score in search["scores"].items():
                rate, *others = trial.split()
                label = ", ".join(f"`{part.removeprefix('strategy.algorithm.')}`" for part in (name, *others))
                cell = f"{-score:.3f}" if score < 0 else f"{score:.2f}"  # a loss is saved with a minus sign
                row = cells.setdefault(label, {})
                row[float(rate.removeprefix("optimizer.lr="))] = f"**{cell}**" if score == search["score"] else cell
    rates = sorted({rate for row in cells.values() for rate in row})
    lines = [(label, *(row.get(rate, "") for rate in rates)) for label, row in cells.items()]
    return markdown(("learning rate", *(f"{rate:g}" for rate in rates)), lines)


# The presets ----------------------------------------------------------------------------------------------------------


def presets() -> str:
    """Return the configuration of each preset."""
    from lightning_slowmo import PRESETS  # imports torch

    lines = [(f"`{name}`", f"`{_code(algorithm)}`") for name, algorithm in PRESETS.items()]
    return markdown(("preset", "configuration"), lines, labels=2)


def _code(value: Any) -> str:
    """Return an expression for a value. A configuration has its period, and the settings that are not its defaults."""
    if not is_dataclass(value):
        return repr(value).replace("'", '"')
    arguments = []
    for field in fields(value):
        setting = getattr(value, field.name)
        default = field.default_factory() if callable(field.default_factory) else field.default
        if field.init and (setting != default or (field.name == "sync_every" and isinstance(setting, int))):
            arguments.append(f"{field.name}={_code(setting)}")
    return f"{type(value).__name__}({', '.join(arguments)})"
