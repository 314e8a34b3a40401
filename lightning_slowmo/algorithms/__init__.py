"""One module per algorithm, and their shared base classes."""
