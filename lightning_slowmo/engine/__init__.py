"""The engine that drives an algorithm in any training loop, with its replica, averaged model and reports.

It may import the earlier layers; of the modules here, only ``engine`` and ``skipped_steps`` import more than
``_tensors`` and each other.

Each of its parts imports only from those before it:

* ``_tensors/`` has the rules for each kind of tensor.
* ``migrations/`` converts what earlier releases have saved.
* ``replica.py``, ``averaged_model.py`` and ``report.py`` have one worker's state, the average of all, and a sync's
  metrics.
* ``_monitors/`` has the checks and warnings that change no weight.
* ``_membership/`` lets fixed workers agree on a sync.
* ``engine.py`` has the protocols of a step and of a sync.
* ``_checkpoints/`` writes and reads the main file and the per-worker files.
* ``skipped_steps.py`` exchanges control messages before the user's collectives.
"""
