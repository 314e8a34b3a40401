# Writes csv/metrics.csv in the run's folder, the source of the report's curves. The other loggers include this one.
csv:
  _target_: lightning.pytorch.loggers.CSVLogger
  save_dir: ${run.folder}
  name: csv
  version: ""
