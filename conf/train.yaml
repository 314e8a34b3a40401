# One run: one option from each config group, and a few top-level values.
defaults:
  - data: digits
  - model: mlp
  - strategy: slowmo
  - optimizer: sgd
  - schedule: constant
  - trainer: cpu
  - logger: csv
  - callbacks: default
  - _self_
  - experiment: null  # last, so that it can override everything

seed: 1
metric: test/accuracy  # any logged metric; recorded in result.json and returned to sweepers
mode: max  # min if lower is better; also the direction of an Optuna search
ckpt_path: null  # checkpoint to resume from; an interrupted run in the same folder resumes without it
weights_only: true  # false loads checkpoints with pickle, which can run code: only for files that you trust
check_data: early  # in_job: tables and sweeps are queued without reading data that only the compute nodes have
sweep_name: null  # W&B group of a sweep's runs; null: named after the sweep's folder
machines: null  # an experiment's cluster: workers, global batch, num_nodes, devices and precision
paper: null  # the paper and table row that an experiment reproduces, and the size of the paper's data

run:  # filled in from Hydra; do not override
  folder: ${hydra:runtime.output_dir}
  experiment: ${hydra:runtime.choices.experiment}
  strategy: ${hydra:runtime.choices.strategy}
  data: ${hydra:runtime.choices.data}
  model: ${hydra:runtime.choices.model}
  overrides: ${hydra:overrides.task}
  wandb_offline: {online: false, shared: false, disabled: false}  # by WANDB_MODE, for logger/wandb.yaml

hydra:
  help:
    app_name: slowmo-train
    header: |
      slowmo-train trains one experiment, or a sweep. Arguments select the files and override the keys below:

          slowmo-train experiment=digits/slowmo
          slowmo-train --multirun experiment=digits/slowmo seed=1,2,3 strategy.algorithm.slow_momentum=0,0.6
  run:  # named after the time in microseconds; under torchrun after the second and the launch; in SLURM after the job
    dir: outputs/${oc.env:LIGHTNING_SLOWMO_FOLDER,${now:%Y-%m-%d}/${now:%H-%M-%S}_${oc.env:LIGHTNING_SLOWMO_LAUNCH,${now:%f}}}
  sweep:
    dir: multirun/${oc.env:LIGHTNING_SLOWMO_FOLDER,${now:%Y-%m-%d}/${now:%H-%M-%S}_${oc.env:LIGHTNING_SLOWMO_LAUNCH,${now:%f}}}
  callbacks:
    sweep:  # sets a search's direction, groups a sweep's W&B runs, and lists failed jobs
      _target_: recipes.launching.sweeps.Sweep
      swept: []
