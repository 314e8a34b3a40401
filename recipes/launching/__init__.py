"""Checks runs before they start, and starts their processes, sweeps and SLURM jobs.

Hydra sets up a sweep before it reads the swept files, so their own ``hydra`` settings follow these rules:

* The sweep uses ``hydra/launcher`` and ``hydra.launcher.*`` if all its jobs agree, and is refused if they ask for
  different machines. For any other difference, a warning says which value all get.
* Each job gets its own ``hydra.job.*``, ``hydra.sweep.dir`` and ``hydra.sweep.subdir``.
* ``hydra.callbacks``, ``hydra/sweeper`` and ``hydra.sweeper.*`` are not used.
"""
