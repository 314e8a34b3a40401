progress:
  _target_: recipes.training.callbacks.Progress
