# Linear warm-up, then the inverse square root of the step.
_target_: recipes.training.schedules.inverse_sqrt
_partial_: true
warmup_steps: 4000
warmup_init_lr: 1.0e-7
