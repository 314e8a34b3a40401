"""Trains all runs of a table, one after another or as cluster jobs: ``slowmo-reproduce --help``."""
