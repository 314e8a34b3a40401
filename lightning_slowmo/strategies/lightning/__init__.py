"""What all strategies need of Lightning: its types, its private API, its command line and its start-up.

Of ``strategies``, these modules may import only ``_torch``.
"""
