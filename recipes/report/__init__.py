"""Reports of finished runs: ``slowmo-report outputs/...`` writes tables, plots and an HTML page."""
