# CIFAR-10: torchvision's files or their archive, or train/<class> and test/<class> in a folder, tar or zip.
_target_: recipes.images.Cifar10
root: data/cifar10
download: false  # whether torchvision may fetch its files into root
cache: ${oc.env:XDG_CACHE_HOME,${oc.env:HOME,.}/.cache}/lightning-slowmo
batch_size: 128  # per worker
test_batch_size: 500
crop: 4
flip: true
mean: [0.4914, 0.4822, 0.4465]
std: [0.2470, 0.2435, 0.2616]
seed: ${seed}
held_out: 0  # number or fraction of training images held out for validation; 0: validate on the test set
dirichlet: null  # concentration of a fixed non-IID split: 0.1 gives each worker few classes, 100 is nearly IID
union: false  # whether to merge several train/ or test/ folders below root; folds and copies must not be merged
