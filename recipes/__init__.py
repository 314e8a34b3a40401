"""The papers' experiments: what ``conf/`` configures and ``slowmo-train`` runs."""

import recipes.compat.modules  # noqa: F401
