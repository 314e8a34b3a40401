"""What sbatch accepts: one request for each resource, options of one line, and job arrays up to the cluster's size."""

import os
import re
import subprocess
from collections.abc import Iterable, Mapping

REQUESTS = {
    "gpus_per_node": r" (--gpus|-G|--(gres|tres-per-task)[= ]\S*(gpu(?!_?mem)|\bmps\b|\bshard\b))",
    "cpus_per_task": r" (--cpus-per-|-c|--tres-per-task[= ]\S*\bcpu\b)",
}
"""For each request that the recipes derive, the options of sbatch that ask for the same resource."""

VARIABLES = ("GRES", "GPUS", "GPUS_PER_NODE", "GPUS_PER_TASK", "GPUS_PER_SOCKET", "CPUS_PER_GPU", "TRES_PER_TASK")
"""The options among them that sbatch also reads from the environment, with the prefix ``SBATCH_``."""

DEFAULT_ARRAY_SIZE = 1001
"""SLURM's default for ``MaxArraySize``."""

TIMEOUT = 30
"""The seconds that scontrol has to answer."""


def as_options(parameters: Mapping[str, object]) -> list[str]:
    """Return parameters of submitit, or variables without their prefix, as options of sbatch."""
    return [f"--{name.lower().replace('_', '-')}={value}" for name, value in parameters.items() if value is not None]


def has_line_break(value: object) -> bool:
    """Return whether a value would end the ``#SBATCH`` line that holds it, so that its rest became a command."""
    return "\n" in str(value) or "\r" in str(value)


def as_comment(text: str) -> str:
    """Return a text as comment lines of a shell script, such as the output of a dry run."""
    return "\n".join(f"# {line}" for line in text.splitlines())


def requested_by_user(options: Iterable[str]) -> set[str]:
    """Return the keys of :data:`REQUESTS` whose resource the user requests, in sbatch's options or its variables."""
    return {key for key, pattern in REQUESTS.items() if re.search(pattern, _with_variables(options))}


def too_few_gpus(options: Iterable[str], needed: Mapping[str, int | None]) -> str | None:
    """Return a warning if sbatch's options or variables request fewer GPUs than a job's ``resources`` have devices."""
    requests = re.findall(
        r" (--gres[= ](?:\S*[,/:])?gpu\b([^\s,]*)|(?:--gpus(-per-node)?|-G)[= ](\S+))", _with_variables(options)
    )
    for option, of_gres, per_node, of_gpus in requests:
        last = (of_gres or of_gpus).rpartition(":")[2]
        count = int(last) if last.isdecimal() else 1
        wanted = (needed["gpus_per_node"] or 0) * (1 if per_node or not of_gpus else needed["nodes"] or 1)
        if count < wanted and "," not in of_gpus:
            return (
                f"{option}, from your settings or an SBATCH_ variable, requests {count} of the {wanted} GPUs that the "
                "trainer uses. Raise or remove that request, or lower trainer.devices."
            )
    return None


def _with_variables(options: Iterable[str]) -> str:
    variables = as_options({name: os.environ.get(f"SBATCH_{name}") or None for name in VARIABLES})
    return " ".join(["", *options, *variables])


def largest_array() -> int | None:
    """Return the most jobs that the cluster takes in one submission; None if scontrol does not report it."""
    try:
        done = subprocess.run(["scontrol", "show", "config"], capture_output=True, text=True, timeout=TIMEOUT)
    except OSError, subprocess.TimeoutExpired:
        return None
    limits = re.findall(r"\b(?:MaxArraySize|max_array_tasks) *= *(\d+)", done.stdout)
    return max(1, min(map(int, limits))) if limits else None  # 0 disables arrays, and a single job needs none
