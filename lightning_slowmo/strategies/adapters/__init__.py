"""The meshes, layouts, arguments and checkpoints of models that FSDP2 has sharded.

Of ``strategies``, these modules may import only ``_torch`` and ``_lightning``.
"""
