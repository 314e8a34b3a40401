"""What one GPU can show. ``make gpu`` runs the three parts, each of which also runs alone.

* :mod:`~benchmarks.gpu.checks` runs the GPU tests and ``slowmo-check``.
* :mod:`~benchmarks.gpu.programs` trains ordinary programs over NCCL, beside ``ddp``.
* :mod:`~benchmarks.gpu.step_times` measures step times and peak memory with mirrored peers.

Processes that share a card take turns on it, and NCCL's kernels spin while they wait. So the first two parts only show
what is right, and the third has a single process.
"""
