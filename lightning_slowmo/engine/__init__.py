"""The engine that drives an algorithm in any training loop.

Each of its parts imports only from those before it:

* ``tensors/`` has the rules for each kind of tensor.
* ``migrations/`` turns what earlier releases have saved into today's format.
* ``ownership.py``, ``freezing.py``, ``trained.py`` and ``replica.py`` have one worker's state.
* ``averaged_model.py`` has the average of all workers.
* ``joint_step.py`` lets the steps of many optimizers count as one.
* ``monitors/`` has the checks that run beside the training.
* ``membership/`` lets fixed workers agree on a sync.
* ``engine.py`` has the protocols of a step and of a sync.
* ``skipped_steps.py`` exchanges control messages before the user's collectives.
"""
