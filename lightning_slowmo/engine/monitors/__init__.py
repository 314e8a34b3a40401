"""Checks and warnings that change no weight.

Of ``engine``, they may import only ``_tensors``, ``replica``, ``averaged_model`` and ``report``.
"""
