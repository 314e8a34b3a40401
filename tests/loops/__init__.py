"""Seeded training loops as users write them, and what DDP does with each.

``python -m tests.loops`` stores the outcomes of the draws that DDP can train. After changing ``programs.py``, delete
that file and record it again. Those outcomes are with a LambdaLR or a OneCycleLR; the other kinds of ``schedulers.py``
are compared with the LambdaLR.
"""
