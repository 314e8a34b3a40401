"""Writes, reads and removes a checkpoint's main file and its per-worker files.

* ``saving.py`` has the order of a save, and ``room.py`` its last resort on a full disk.
* ``checkpoint.py`` has what the files hold.
  ``duplicates.py``, ``optimizer_state.py`` and ``node_files.py`` leave out what another file or entry has.
* ``locating.py`` finds rank 0's checkpoint on each host, and ``sending.py`` copies it to those that lack it.
* The ``sharded_`` files write and read the folder of a sharded model.
* ``tracker.py`` lets the per-worker files follow a checkpoint that is renamed or removed.
"""
