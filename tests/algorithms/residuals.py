"""Reads all workers' values and error-feedback residuals."""

import numpy as np


def everyones(workers, values):
    """The values of all workers, one a row."""
    return np.array(workers.gather_objects(np.asarray(values).tolist()))


def left_out(workers, running):
    """What all messages together have left out of the means so far, in one vector."""
    kept = [entries for entries in running.state.values() if "error" in entries]
    rows = []
    for entries in kept:
        rows.append(entries["error"].numpy().ravel() / workers.size)
        for start, residual in entries.get("error of means", {}).items():
            rows[-1][start : start + len(residual)] += residual.numpy()
    return everyones(workers, np.concatenate(rows)).sum(0)
