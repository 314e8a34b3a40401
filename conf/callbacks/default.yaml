# Counts time and bytes. With any callbacks, a run ends by saving its final weights as checkpoints/weights.ckpt.
progress:
  _target_: recipes.training.callbacks.Progress
