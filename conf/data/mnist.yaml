# MNIST (LeCun, Cortes and Burges), through torchvision.
_target_: recipes.images.MNIST
root: data/mnist
download: true  # whether torchvision may fetch its files (12 MB) into root
batch_size: 32  # per worker
test_batch_size: 1000
seed: ${seed}
held_out: 0  # number or fraction of training images held out for validation; 0: validate on the test set
dirichlet: null  # concentration of a fixed non-IID split: 0.1 gives each worker few classes, 100 is nearly IID
