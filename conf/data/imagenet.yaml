# ImageNet: train/<class>/ with val/<class>/ or with a flat val/ and its list of labels, Kaggle's download, or Tiny ImageNet.
_target_: recipes.images.ImageNet
root: data/imagenet
cache: null  # a folder for the decoded images, if all are small and of one size, as in Tiny ImageNet
batch_size: 32  # per process
test_batch_size: 64
size: 224
resize: 256
num_workers: 8  # per process
seed: ${seed}
held_out: 0  # number or fraction of training images held out for validation; 0: validate on val/
dirichlet: null  # concentration of a fixed non-IID split: 0.1 gives each worker few classes, 100 is nearly IID
union: false  # whether to merge several train/ or test/ folders below root; folds and copies must not be merged
