"""The hooks of the quantized all-reduce, for DDP and for FSDP2, and the checks of their replicas.

Of ``strategies``, these modules may import only ``_torch``, ``_lightning`` and ``_fsdp``.
"""
