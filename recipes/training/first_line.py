"""The first line of ``slowmo-train``, which it prints before it imports torch."""

from collections.abc import Sequence

from recipes.tracking.logs import in_table
from recipes.training.ranks import is_first_process

TRAINING_OPTIONS = ("-m", "--multirun", "-cd", "-cn", "-cp", "--config-")
"""The starts of Hydra's options with which it still trains. With the others it prints an answer, such as the help."""


def print_first_line(arguments: Sequence[str]) -> None:
    """Say that the imports begin, once for a command that trains. A table prints a line for each run itself."""
    trains = all(word.startswith(TRAINING_OPTIONS) for word in arguments if word.startswith("-"))
    if trains and is_first_process() and not in_table():
        print("Starting: importing torch and Lightning.", flush=True)
