"""How fixed workers agree on a sync, with or without gossip.

Of ``engine``, these modules may import ``monitors``, and what that folder may import.

Fixed workers sync and agree after the same batch. That holds under these events:

* If one rank skips a step, the ranks run a control all-gather before each of the user's collectives. That rank then
  finds the others in their sync, and joins it: see :mod:`~lightning_slowmo.engine.skipped_steps`.
* If one rank waits in DDP's ``join()``, its all-reduce is made asynchronous, and it joins the others' syncs.
* A stop, a signal or a timed validation becomes a *request*. All workers agree on it after a step that none has passed:
  the end of the lease of ``lease.py``, or the limit of :mod:`~lightning_slowmo.communication.gate`.
* A clock that expires becomes one request, however long it stays overdue.
* A straggler takes all its steps first, also after a signal, so the workers of a checkpoint are at one position of the
  schedule.
* If the host of the store freezes, each call raises after the timeout.
* If a rank waits nevertheless, a thread of :mod:`~lightning_slowmo.communication.waits` names the missing ranks after
  two minutes.
"""
