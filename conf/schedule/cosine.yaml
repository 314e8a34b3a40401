_target_: recipes.training.schedules.cosine
_partial_: true
warmup_epochs: 1
warmup_from: 0.0
final: 0.0
