"""Reports of finished runs: ``python -m recipes.report outputs/...`` writes tables, plots and an HTML page."""
