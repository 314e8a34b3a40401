"""The figures that stand inside sentences. Each function returns a number, from the words of its marker."""

from collections.abc import Iterator
from statistics import median

from benchmarks.accuracy.rows import TEN
from benchmarks.result_rows import Row, grouped
from benchmarks.step_time.estimates import LATENCY
from benchmarks.step_time.timing import ALONE
from docs.figures import accuracy, choice, fine_tuning, gpu, jobs, parity, pretraining, speed, two_bits
from docs.figures.recipe_runs import published
from docs.figures.tables import Estimate, estimate, in_percent, load, paired
from lightning_slowmo.costs.model import costs_on, plan

STATISTICS = {"min": min, "median": median, "max": max}


def _gap(rows: list[Row], strategy: str, baseline: str = "ddp") -> Estimate:
    runs = grouped(rows, "strategy")
    return paired(runs[strategy], runs[baseline], "value")


def choice_limit(name: str) -> float:
    """Return the longest float32 all-reduce, in steps, for which ``slowmo-plan`` advises a setting."""
    return choice.limits()[name]


# On a GPU -------------------------------------------------------------------------------------------------------------


def gpu_step_ratio(strategy: str, other: str, gbit: str = "") -> float:
    """Return a strategy's step time with GPT-2 over another's, by default on a free link."""
    rate = float(gbit) if gbit else None
    return gpu.seconds(strategy, rate) / gpu.seconds(other, rate)


# Fine-tuning and pretraining ------------------------------------------------------------------------------------------


def fine_tuning_speedup(strategy: str) -> float:
    """Return DDP's step time over a strategy's in the fine-tuning at 1 Gbit/s."""
    slowdowns = fine_tuning.slowdowns()
    return slowdowns["ddp"] / slowdowns[strategy]


def large_batch_gap(strategy: str) -> float:
    """Return by how many percent a strategy's loss exceeds DDP's in the fine-tuning with eight times the batch."""
    runs = grouped(load("accuracy/large_batch"), "strategy")
    return paired(*in_percent(runs[strategy], runs["ddp"], "loss"), "loss").mean


def two_bits_gap(task: str) -> float:
    """Return by how many percent 2 bits raise DDP's loss in a task."""
    return paired(*two_bits.above_ddp(task), "value").mean


def two_bits_step(megabits: str) -> float:
    """Return the fine-tuning's step time with 2 bits over that with 4, on a link."""
    runs = grouped(load("speed/two_bits", rate=1e6 * float(megabits)), "strategy")
    return fine_tuning.step_seconds(runs["quantized_2bit"]) / fine_tuning.step_seconds(runs["quantized"])


def eight_bits_step_percent() -> float:
    """Return by how many percent 8 bits with error feedback lengthen the fine-tuning's step at 1 Gbit/s."""
    runs = grouped(fine_tuning.timed("fine_tuning_precisions"), "strategy")
    eight, four = (fine_tuning.step_seconds(runs[name]) for name in ("quantized_8_bits_error_feedback", "quantized"))
    return 100 * (eight / four - 1)


def lora_gain_percent(strategy: str) -> float:
    """Return the percent of DDP's gain over training alone that a strategy has in the LoRA job."""
    runs = grouped(jobs.lora_jobs(), "strategy")
    own, of_ddp = (paired(runs[name], runs[jobs.ALONE], "loss").mean for name in (strategy, "ddp"))
    return 100 * own / of_ddp


def fine_tuning_trial(rate: str) -> float:
    """Return the loss of DDP's first seed at a learning rate."""
    return estimate(load("accuracy/fine_tuning", strategy="ddp", seed=1, lr=float(rate)), "loss").mean


def differing_start(strategy: str) -> float:
    """Return a strategy's time to the first step over DDP's, where all tensors differ between the hosts."""
    own, of_ddp = (
        load("speed/lora_job", strategy=strategy, differing=True),
        jobs.lora_jobs(strategy="ddp", rate=jobs.SLOW_LINK),
    )
    return jobs.typical(own, "start_seconds") / jobs.typical(of_ddp, "start_seconds")  # DDP sends all in any case


def older_cpus_slowdown(strategy: str) -> float:
    """Return a strategy's step time at 1 Gbit/s over that of training alone, in the comparison of the allocators."""
    return fine_tuning.slowdowns("fine_tuning_allocators")[strategy]


def planner_error(statistic: str) -> float:
    """Return the lowest, median or highest ratio of ``slowmo-plan``'s estimate to a smaller model's step time."""
    return STATISTICS[statistic](speed.planner_errors())


def fine_tuning_planner_error(strategy: str) -> float:
    """Return the step time that ``slowmo-plan --device cpu`` estimates at 1 Gbit/s, divided by the measured one."""
    runs = grouped(fine_tuning.timed(), "strategy")
    alone = fine_tuning.step_seconds(runs[fine_tuning.ALONE])
    costs = costs_on("cpu", fine_tuning.PARAMETERS, step=alone)
    estimates = plan(fine_tuning.PARAMETERS, alone, 2, fine_tuning.GIGABIT, LATENCY, at_first=True, costs=costs)
    return estimates[strategy]["step"] / fine_tuning.step_seconds(runs[strategy])


def pretraining_loss(strategy: str) -> float:
    """Return a strategy's bits per character after pretraining."""
    return estimate(accuracy.task_rows("pretraining", strategy=strategy), "value").mean


def pretraining_gap(strategy: str, task: str = "pretraining") -> float:
    """Return by how many percent a strategy's loss exceeds DDP's in pretraining, by default with eight workers."""
    return paired(*pretraining.above_ddp(strategy, task), "value").mean


def cost_of_short_job_rules(task: str) -> float:
    """Return by how many percent the rules that 0.19 has added raise the loss of ``lean`` in a task."""
    rows = [*accuracy.task_rows(task, strategy="lean"), *load("accuracy/short_job_rules", task=task)]
    earlier = [row for row in rows if "value_with_exact_end" not in row]
    return paired(*in_percent([row for row in rows if row not in earlier], earlier, "value"), "value").mean


# The end of training --------------------------------------------------------------------------------------------------


def end_gap(strategy: str, baseline: str = "quantized") -> float:
    """Return the points of accuracy by which a preset ends below a baseline in ``cifar10_long``."""
    return -_gap(published("accuracy/cifar10_long", settings=""), strategy, baseline).mean


def byte_ratio(strategy: str) -> float:
    """Return the bytes of the float32 all-reduce divided by a preset's, for the dense model of ``cifar10_long``."""
    runs = grouped(published("accuracy/cifar10_long", settings=""), "strategy")
    return estimate(runs["allreduce"], "mb_sent").mean / estimate(runs[strategy], "mb_sent").mean


def top_percent_gap() -> float:
    """Return the points by which ``squarm_sgd`` with the top 1 % ends below all-reduce."""
    runs = grouped(published("accuracy/cifar10_long"), "strategy", "settings")
    sparse = runs["squarm_sgd", "strategy.algorithm.compressor.fraction=0.01 strategy.algorithm.sync_every=5"]
    return -paired(sparse, runs["allreduce", ""], "value").mean


def unmixed_accuracy(model: str) -> float:
    """Return the accuracy of the ``own``, ``average`` or ``fresh`` model of ``squarm_sgd`` with the top 1 %."""
    rows = load("accuracy/fresh_statistics", strategy="squarm_sgd, sync_every=5, compressor.fraction=0.01")
    return estimate(rows, model).mean


# The small tasks ------------------------------------------------------------------------------------------------------


def _sign_of_worse(task: str) -> int:
    """Return -1 for the tasks whose metric is an accuracy, and 1 for those whose metric is a loss."""
    return -1 if task.startswith("images") else 1


def task_gap(task: str, strategy: str = "quantized", rate_factor: str = "1") -> float:
    """Return by how many percent of DDP's result a strategy is worse, at a multiple of the task's learning rate."""
    rows = accuracy.task_rows(task, float(rate_factor))
    ddp = estimate(grouped(rows, "strategy")["ddp"], "value").mean
    return 100 * _sign_of_worse(task) * _gap(rows, strategy).mean / ddp


def task_lead(task: str, strategy: str) -> float:
    """Return by how many percent of DDP's result a strategy is better."""
    return -task_gap(task, strategy)


def tasks_of_lean(side: str) -> int:
    """Count the tasks in which ``lean`` is measurably ``ahead`` of DDP, or ``behind`` it."""
    gaps = {task: _gap(accuracy.task_rows(task), "lean") for task in TEN}
    sign = {"ahead": -1, "behind": 1}[side]
    return sum(gap.is_seen and sign * _sign_of_worse(task) * gap.mean > 0 for task, gap in gaps.items())


def disjoint_gap() -> float:
    """Return the points that local steps lose where each worker has its own class."""
    return -_gap(accuracy.task_rows("images_sorted"), "lean, every 2").mean


def gap_of_64_workers(strategy: str) -> float:
    """Return the points that a strategy loses with 64 workers, at DDP's best rate."""
    return -_gap(accuracy.task_rows("images_adamw", 2, workers=64), strategy).mean


def gan_distance(strategy: str) -> float:
    """Return a GAN's mean distance from the real images under a strategy, divided by that under DDP."""
    runs = grouped(load("accuracy/gan"), "strategy")
    return estimate(runs[strategy], "value").mean / estimate(runs["ddp"], "value").mean


def sharded_trainer_loss(strategy: str) -> float:
    """Return the held-out loss of a hybrid-sharded model under transformers' Trainer."""
    return estimate(load("accuracy/sharded_transformers", strategy=strategy), "loss").mean


# Time, bytes and memory -----------------------------------------------------------------------------------------------


def _step_time_ratios(rows: list[Row], strategy: str, baseline: str) -> Iterator[float]:
    """Yield the ratio of two median step times for each machine, model and link."""
    for own in grouped(rows, "machine", "model", "rate").values():
        seconds = speed.seconds_by_strategy(own)
        yield seconds[strategy] / seconds[baseline]


def slowdown(statistic: str, strategy: str) -> float:
    """Return a statistic of a strategy's step times over those of training alone: the larger models at 100 Mbit/s."""
    rows = [row for row in load("speed/step_time", rate=100e6) if row["model"] in ("gpt_10m", "resnet18")]
    return STATISTICS[statistic](_step_time_ratios(rows, strategy, ALONE))


def quantized_step_time(statistic: str, baseline: str) -> float:
    """Return a statistic of the step times of ``quantized`` over a baseline's."""
    return STATISTICS[statistic](_step_time_ratios(load("speed/quantized"), "quantized", baseline))


def node_megabytes(strategy: str, processes: str) -> float:
    """Return the MB that leave a host with a number of processes."""
    return load("speed/node_bytes", strategy=strategy, processes=int(processes))[-1]["interface_mb"]


def goodput(workers: str) -> float:
    """Return the goodput of elastic or of fixed workers, in percent."""
    return 100 * estimate(load("speed/goodput", strategy=workers), "goodput").mean


def share_error(strategy: str) -> float:
    """Return the most percentage points by which a reported part of the time differs from the true one."""
    rows = load("speed/time_split", strategy=strategy)
    return 100 * max(abs(a - b) for row in rows for a, b in zip(row["reported"], row["true"], strict=True))


def advised_gain(statistic: str) -> float:
    """Return a statistic of the gains that a run's advice has brought, each over its estimate."""
    rows = load("speed/time_split", advised="lean")
    return STATISTICS[statistic](row["gain"] / row["estimated_gain"] for row in rows)


def busiest_owner(model: str) -> float:
    """Return the bytes of ``lean``'s busiest owner among 32 workers, over the workers' mean."""
    return load("speed/owner_balance", workers=32, model=model)[-1]["imbalance"]


def memory(*strategies: str) -> float:
    """Return by how many percent the highest of some strategies' peak memories exceeds DDP's."""
    rows = load("memory/peaks", device="gpu", model="float32", workers=2, shrink=1)
    peaks = {row["strategy"]: row["all"] for row in rows}
    return 100 * (max(peaks[name] for name in strategies) / peaks["ddp"] - 1)


def checkpoint_copies(strategy: str) -> float:
    """Return the size of a checkpoint of two workers, in float32 copies of the parameters."""
    return load("memory/peaks", device="cpu", model="float32", workers=2, shrink=2, strategy=strategy)[-1]["disk"]


# The papers -----------------------------------------------------------------------------------------------------------


def slowmo(outcome: str = "") -> int:
    """Count SlowMo's comparisons with a base algorithm: all, or those that are ``won`` or ``lost``."""
    runs, outcomes = grouped(published("papers/runs", settings=""), "table", "strategy"), []
    for (table, name), base in runs.items():
        if slow := runs.get((table, f"slowmo_{name}")):
            gain = paired(slow, base, "value")
            outcomes.append(("won" if gain.mean > 0 else "lost") if gain.is_seen else "unresolved")
    return outcomes.count(outcome) if outcome else len(outcomes)


def validation_loss(column: str) -> float:
    """Return our or fairseq's last validation loss in the comparison of BMUF, which ends at a sync."""
    return parity.latest()["fairseq_bmuf"][column]


def paper_speedup(strategy: str, megabits: str) -> float:
    """Return DDP's step time over that of a paper's method on a link."""
    return median(_step_time_ratios(load("papers/step_time", rate=1e6 * float(megabits)), "ddp", strategy))


def below(table: str, strategy: str, baseline: str) -> float:
    """Return by how much a row of one of the papers' tables ends below another."""
    return -_gap(published("papers/runs", table=table, settings=""), strategy, baseline).mean
