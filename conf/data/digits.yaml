# Handwritten digits of 8 x 8 pixels; they come with scikit-learn.
_target_: recipes.images.Digits
batch_size: 16  # per worker
test_batch_size: 500
crop: 0
flip: false
mean: [0.305]
std: [0.376]
seed: ${seed}
held_out: 0  # number or fraction of training images held out for validation; 0: validate on the test set
dirichlet: null  # concentration of a fixed non-IID split: 0.1 gives each worker few classes, 100 is nearly IID
