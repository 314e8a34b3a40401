"""The rules for each kind of tensor: its name, and what a sync, an overwrite or a tie does to it."""
