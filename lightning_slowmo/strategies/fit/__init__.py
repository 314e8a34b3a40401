"""What accompanies the engine during a fit: clocks, stops, skipped steps, logs and checkpoint files.

These modules may import the other folders of ``strategies``, and its entry points only for type checking.
"""
