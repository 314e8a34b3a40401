"""Writes, reads and removes a checkpoint's main file and its per-worker files.

* ``saving.py`` has the order of a save, and ``checkpoint.py`` what the files hold.
* The ``sharded_`` files do the same for the folder of a sharded model.
* ``tracker.py`` lets the per-worker files follow a checkpoint that is renamed or removed.
"""
