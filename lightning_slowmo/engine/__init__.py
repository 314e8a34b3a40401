"""The engine that drives an algorithm in any training loop, with its replica, averaged model and reports.

It may import the earlier layers; of the modules here, only ``engine`` and ``skipped_steps`` import more than
``_tensors`` and each other.
"""
