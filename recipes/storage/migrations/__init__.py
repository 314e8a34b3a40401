"""Reads what earlier releases saved, so that the rest of the recipes know only today's format.

* ``values.py`` upgrades configurations, settings and results, from dictionaries to dictionaries.
* ``folders.py`` finds the files that runs kept under other names.
* ``history.py`` infers the settings and the earlier parts that a checkpoint or a result does not state.
* ``warm_ups.py`` keeps the learning rates of runs whose warm-up was miscounted.
"""
