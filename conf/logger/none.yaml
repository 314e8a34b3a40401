# No logger: the report lists the run's result.json in its table, without a curve.
{}
