# Linear warm-up, then step decay at fixed fractions of training.
_target_: recipes.training.schedules.milestones
_partial_: true
warmup_epochs: 5
warmup_from: 0.0
drops: [0.5, 0.75]
factor: 0.1
