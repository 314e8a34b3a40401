"""What a sync computes: its time on a CPU, and its kernel launches on a GPU."""
