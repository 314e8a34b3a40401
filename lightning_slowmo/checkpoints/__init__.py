"""A checkpoint's main file and its per-worker files.

These modules may import all of ``engine``, except ``skipped_steps``.
"""
