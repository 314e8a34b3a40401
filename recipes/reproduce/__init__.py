"""Trains all runs of a table, one after another or as cluster jobs: ``python -m recipes.reproduce --help``."""
