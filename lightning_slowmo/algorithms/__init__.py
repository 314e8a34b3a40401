"""One module or package per algorithm."""
