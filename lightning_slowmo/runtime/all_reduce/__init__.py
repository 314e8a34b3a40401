"""The all-reduces of an outer loop. Start with ``base.py``, which has their interface."""
