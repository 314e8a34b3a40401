"""The generated passages. Each public function returns one as Markdown, or the captions of a picture."""

from __future__ import annotations

import re
from dataclasses import fields, is_dataclass
from typing import Any

from docs.figures.choice import LINES, links, planned
from docs.figures.result_files import Row, markdown, number, parsed, read, rows, tables, tasks, values_by_seed, version
from lightning_slowmo import PRESETS, Sign, SignTopK, SQuARM
from lightning_slowmo.engine._mixing import mixing_time
from recipes.report.intervals import difference

VERSUS = "vs. `ddp`"
RACE = "race/table.md"
FASTER_LINK, SLOWER_LINK = "minutes at 100 Mbit/s", "minutes at 25 Mbit/s"
END_OF_TRAINING = "docs/results.md#the-end-of-training"

LONG = "cifar10_long/table", "cifar10_long/added", "cifar10_long/lean_every_2"
"""The reports of ``cifar10_long``. A row replaces its namesake in an earlier report."""

OVER_ADAM = "allreduce_adam", "apmsqueeze"

PARAMETERS, STEP = 25.6e6, 0.17
"""ResNet-50, and the seconds of its step."""

LINKS = (
    ("less than a quarter of a step", "4 nodes at 100 Gbit/s", 4, 100e9),
    ("up to five steps", "4 nodes at 10 Gbit/s", 4, 10e9),
    ("longer", "2 sites at 100 Mbit/s", 2, 1e8),
)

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

GOSSIP_SETTINGS = {
    "top 1 %, every 5": SQuARM(),
    "top 1 %, every 1": SQuARM(sync_every=1),
    "top 10 %, every 2": SQuARM("ring", 2, SignTopK(0.1)),
    "signs, every 5": SQuARM("ring", 5, Sign()),
    "signs, every 2": SQuARM("ring", 2, Sign()),
    "signs, every 1": SQuARM("ring", 1, Sign()),
    "signs, every 2, step 0.3": SQuARM("ring", 2, Sign(), 0.3),
    "signs, every 2, step 0.6": SQuARM("ring", 2, Sign(), 0.6),
    "signs, every 2, torus": SQuARM("torus", 2, Sign()),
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


def choice() -> str:
    """Return the three strategies to choose from, each with a link for which ``slowmo-plan`` recommends it."""
    race, long = rows(RACE), _ends_of_training()
    costs = {"ddp": ""}
    for name in ("quantized", "lean"):
        with_eight = f"[{long[name]['difference']} with eight workers]({END_OF_TRAINING})"
        costs[name] = f"{race[name]['vs. ddp']} points in the race; {with_eight}"
    lines = []
    for limit, place, workers, bandwidth in LINKS:
        advice = planned(PARAMETERS, STEP, workers, bandwidth)
        name, steps = advice["recommended"], advice["all_reduce_steps"]
        lines.append((limit, f"{place}: {steps:.2g}", f'`"{name}"`', costs[name]))
    headings = (
        "the all-reduce takes",
        f"such as ResNet-50 at {1e3 * STEP:.0f} ms per step on",
        "take",
        "accuracy against DDP",
    )
    return markdown(headings, lines, labels=4)


def accuracy_costs() -> dict[str, str]:
    """Return the captions of the choice's picture: each strategy's difference to DDP at the end of training."""
    ends = _ends_of_training()
    costs = {name: f"{ends[name]['difference']} points\nof CIFAR-10 accuracy" for name in ("quantized", "lean")}
    return {"ddp": "the exact gradient"} | costs


def headline() -> str:
    """Return the outcome of the race, and name any method that is both faster and more accurate than ``quantized``."""
    ends = rows(RACE)
    accuracy = {name: number(row["test accuracy, %"]) for name, row in ends.items()}
    end = {name: f"{accuracy[name]:.1f} % after {row[FASTER_LINK]} or {row[SLOWER_LINK]}" for name, row in ends.items()}
    text = (
        f"`quantized` ends at {end['quantized']} minutes, `lean` at {end['lean']}, and `slowmo` at {end['slowmo']}.\n"
        f"`ddp` ends at {end['ddp']}, with its float16 hook at {end['ddp, float16']}, and training without "
        f"communication at {end['no communication']}."
    )
    for name, row in ends.items():
        links = [link for link in (FASTER_LINK, SLOWER_LINK) if number(row[link]) < number(ends["quantized"][link])]
        if links and accuracy[name] >= accuracy["quantized"] + 0.1:  # a smaller lead is below the shown precision
            where = " and ".join(link.removeprefix("minutes ") for link in links)
            text += f"\n**`{name}` is more accurate than `quantized`, and faster {where}:** {end[name]}."
    return text


def papers() -> str:
    """Return a row for each of four papers, with its main figure and the condition that most limits it."""
    gains, speed = rows("slowmo/cifar10.md", 1), rows("speed_claims/table.md")
    local, gossip = gains["local_sgd"]["difference"], gains["sgp"]["difference"]
    slowmo = f"{local} points over Local SGD on CIFAR-10; {gossip} over gossip, in which workers average with one peer"
    slowmo += ". No significant gain where the network overfits"

    ends = _ends_of_training()
    quantized, gossiping = ends["qprsgd"], ends["squarm_sgd"]
    qprsgd = f"{_share(quantized, ends['local_sgd'])} of Local SGD's bytes on CIFAR-10; {quantized['difference']} "
    qprsgd += f"points against DDP, where Local SGD has {ends['local_sgd']['difference']}"
    squarm = f"{_share(gossiping, ends['allreduce'])} of DDP's bytes on CIFAR-10; {gossiping['difference']} points "
    squarm += "against DDP, with the signs of all elements instead of the top 1 %"

    bert = tasks("apmsqueeze_bert")["captions"]
    slow, fast = (number(speed["apmsqueeze, 15 % warm-up"][link]) for link in ("100 Mbit/s", "1 Gbit/s"))
    apmsqueeze = f"{_share(bert['apmsqueeze'], bert['ddp'], 'MB sent')} of DDP's bytes in fine-tuning a BERT; "
    apmsqueeze += f"{bert['apmsqueeze'][VERSUS]} in the loss. With a small GPT and a shorter warm-up, {slow:.1f} times "
    apmsqueeze += f"DDP's speed at 100 Mbit/s, but {fast:.1f} at 1 Gbit/s"

    lines = [
        ("[SlowMo](recipes/results/slowmo/README.md)", "slow momentum on the workers' average", slowmo),
        (f"[QPRSGD]({END_OF_TRAINING})", "local steps with quantized messages", qprsgd),
        (f"[SQuARM-SGD]({END_OF_TRAINING})", "gossip of compressed changes", squarm),
        ("[APMSqueeze](recipes/results/apmsqueeze_bert/README.md)", "Adam with 1-bit momentum", apmsqueeze),
    ]
    return markdown(("paper", "idea", "our result, ± a 95 % interval"), lines, labels=3)


def _share(part: Row, whole: Row, column: str = "MB sent per worker") -> str:
    return f"{100 * number(part[column]) / number(whole[column]):.2g} %"


# The results ----------------------------------------------------------------------------------------------------------


def race() -> str:
    """Return the race's times, accuracies and bytes, from the fastest method on the slower link to the slowest."""
    ends = sorted(rows(RACE).items(), key=lambda end: number(end[1][SLOWER_LINK]))
    columns = FASTER_LINK, SLOWER_LINK, "test accuracy, %", "vs. ddp", "training loss", "MB sent per host"
    lines = [(name, *(row[column] for column in columns)) for name, row in ends]
    return _stamped(markdown(("method", *columns), lines), RACE)


def choice_step_times() -> str:
    """Return the points of the choice's picture."""
    lines = []
    for link in links():
        ratios = (f"{link.ratios[row]:.2f}" for row in LINES)
        lines.append((link.name, f"{link.steps:.2g}", f"{1e3 * link.alone:.0f}", *ratios, str(link.rounds)))
    strategies = "`ddp`", "`quantized`", "`lean`, first stage", "`lean`, last stage"
    headings = "link", "all-reduce, steps", "alone, ms", *strategies, "rounds"
    return _stamped(markdown(headings, lines), "choice/README.md")


def end_of_training() -> str:
    """Return each preset's accuracy, loss and bytes in ``cifar10_long``, against all-reduce over the same optimizer."""
    columns = "test/accuracy, %", "difference", "train/epoch_loss", "MB sent per worker"
    lines = [(f"`{name}`", *(row[column] for column in columns)) for name, row in _ends_of_training().items()]
    headings = "row", "test accuracy, %", "vs. all-reduce", "training loss", "MB sent per worker"
    return _stamped(markdown(headings, lines), *(f"{report}.md" for report in LONG))


def _ends_of_training() -> dict[str, Row]:
    """Return the rows of ``cifar10_long`` by their accuracy, with the two over Adam last, and their differences."""
    ends: dict[str, Row] = {}
    values: dict[str, dict[int, float]] = {}
    for report in LONG:
        ends |= rows(f"{report}.md")
        values |= values_by_seed(f"{report}.csv")
    for name, row in ends.items():
        found = difference(values[name], values["allreduce_adam" if name in OVER_ADAM else "allreduce"])
        row["difference"] = f"{found.mean:+.2f} ± {found.half:.2f}" if found and found.half else "–"
    return dict(sorted(ends.items(), key=lambda end: (end[0] in OVER_ADAM, -number(end[1]["test/accuracy, %"]))))


def other_settings() -> str:
    """Return the runs of ``cifar10_long`` with a changed setting, beside those with the defaults and the same seed."""
    file, lines = "cifar10_long/other_settings.md", []
    for name, row in rows(file).items():
        settings = [f"`{part}`" for part in name.split(", ") if not part.startswith(("workers=", "trainer="))]
        lines.append((", ".join(settings), row["test/accuracy, %"], row["train/epoch_loss"], row["MB sent per worker"]))
    headings = "row", "test accuracy, %", "training loss", "MB sent per worker"
    return _stamped(markdown(headings, sorted(lines)), file)


def squarm_scaled() -> str:
    """Return each row's accuracies, loss and payload in ``squarm_scaled``."""
    file = "squarm_scaled/table.md"
    columns = "test/accuracy, %", "vs. all_reduce", "test/own_accuracy, %", "train/epoch_loss", "MB of payload"
    lines = [(f"`{name}`", *(row[column] for column in columns)) for name, row in rows(file).items()]
    headings = "row", "test accuracy, %", "vs. all-reduce", "own models, %", "training loss", "MB of payload"
    return _stamped(markdown(headings, lines), file)


def ten_tasks() -> str:
    """Return the differences of ``quantized`` and ``lean`` to DDP in each task."""
    quantized, lean = tasks("quantized"), tasks("ten_tasks")
    lines = []
    for task, (_, measure) in TEN_TASKS.items():
        differences = quantized[task]["quantized"][VERSUS], lean[task]["lean"][VERSUS]
        lines.append((f"`{task}`", measure, lean[task]["ddp"]["test"].split()[0], *differences))
    headings = "task", "measure", "`ddp`", "`quantized`", "`lean`"
    return _stamped(markdown(headings, lines, labels=2), "ten_tasks/table.md", "quantized/table.md")


def task_descriptions() -> str:
    """Return what each task trains, and ``lean``'s difference to DDP in it at a tenth of DDP's best rate."""
    tenth = tasks("tenth_of_the_rate")
    lines = [(f"`{task}`", *about, tenth[task]["lean"][VERSUS]) for task, about in TEN_TASKS.items()]
    headings = "task", "what is trained", "measure", "`lean` at a tenth of the rate"
    return _stamped(markdown(headings, lines, labels=3), "tenth_of_the_rate/table.md")


def workers_over_adamw() -> str:
    """Return the differences of ``lean`` and ``slowmo`` to DDP over the number of workers."""
    lines = [
        (re.findall(r"\d+", name)[0], task["ddp"]["test"].split()[0], task["lean"][VERSUS], task["slowmo"][VERSUS])
        for name, task in tasks("over_workers").items()
    ]
    return _stamped(markdown(("workers", "`ddp`", "`lean`", "`slowmo`"), lines), "over_workers/table.md")


def gossip_defaults() -> str:
    """Return each setting's difference to DDP on held-out data, with the mixing times that its run has lasted."""
    runs = ("images", 8, 600), ("images", 32, 600), ("characters", 8, 600), ("characters", 32, 300)
    lines = {name: [name] for name in GOSSIP_SETTINGS}
    for index, (_, workers, steps) in enumerate(runs):
        (found,) = tasks("gossip_defaults", index).values()
        for name, algorithm in GOSSIP_SETTINGS.items():
            mixings = steps / mixing_time(algorithm, workers)
            lines[name].append(f"{found[name][VERSUS]} ({mixings:.2g})" if name in found else "")
    headings = "setting", *(f"{task}, {workers} workers" for task, workers, _ in runs)
    return _stamped(markdown(headings, lines.values()), "gossip_defaults/table.md")


def quantized_step_time(file: str) -> str:
    """Return the step time of ``quantized`` for each model, and its ratio to that of DDP's other hooks."""
    lines = []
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
        task, link = tasks(folder)[options.split()[0]], f"[{description}](../{folder}/table.md)"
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


# The presets ----------------------------------------------------------------------------------------------------------


def presets() -> str:
    """Return the configuration of each preset."""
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
