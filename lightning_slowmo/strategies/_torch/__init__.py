"""Adapters to DDP's options and wrappers, and to the gradient scaler.

They import no other part of ``strategies``.
"""
