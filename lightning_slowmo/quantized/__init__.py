"""The quantized all-reduce, from the hooks of DDP and of FSDP2 to the kernels.

* ``ddp_hook.py`` and ``fsdp_hook.py`` receive the gradients during the backward pass.
* ``bucket_all_reduce.py`` cuts a bucket into pieces, and ``hook_transport.py`` runs them on streams or threads.
* ``spans.py`` says which elements are sent in tiles, in groups or exactly, and where a piece may end.
* ``tables.py`` sends only the rows of embedding tables that ``touched_groups.py`` finds, after the backward pass.
* ``all_reduce.py`` has a piece's collectives, and ``kernels/`` what is computed between them.
* The other ``fsdp_`` files connect and check the replicas of a sharded model.
"""
