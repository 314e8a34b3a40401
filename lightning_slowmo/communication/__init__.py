"""Who trains together, and what workers send one another.

``Workers`` defines the collectives of tensors. Each of its other jobs is a base class, which builds on the one before
it:

* ``byte_counts.py`` counts the bytes sent and received.
* ``connections.py`` holds the process groups, waits for their operations, detects lost workers, and closes.
* ``control_plane.py`` gathers small messages from all processes, and agrees on values through the store.
* ``scheduling.py`` launches a collective at once, deferred, or on a *lane*: the gloo groups of one background thread.

Background threads reach the store through a connection of their own, because ``new_group`` locks the training thread's.

Each step of gloo's rings costs a round trip, so ``direct.py`` sends small and compressed messages straight to every
peer. Between machines of several processes, control messages pass through ``relay.py``, in which only one process of
each machine connects to the other machines.
"""
