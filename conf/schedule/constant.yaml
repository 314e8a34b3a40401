_target_: recipes.training.schedules.constant
_partial_: true
