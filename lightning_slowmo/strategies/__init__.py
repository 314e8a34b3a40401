"""The entry points: a file for each Trainer strategy, and for plain loops, Fabric and transformers.

They may import every folder here, and the earlier layers.

Each folder imports only from those before it:

* ``_torch/`` adapts to DDP's options and wrappers, and to the gradient scaler.
* ``_lightning/`` has what all strategies need of Lightning.
* ``_fsdp/`` has the meshes, layouts and checkpoints of sharded models.
* ``_quantized/`` has the hooks of the quantized all-reduce, for DDP and for FSDP2.
* ``_fit/`` accompanies the engine during a fit, with clocks, stops, logs and checkpoint files.
"""
