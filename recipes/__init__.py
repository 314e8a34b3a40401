"""The papers' experiments: what ``conf/`` configures and ``slowmo-train`` runs."""

OF_LIGHTNING_SLOWMO = True
"""Tells this package from a project's own module of the same name."""
