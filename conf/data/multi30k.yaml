# Multi30k: a clone or archive of github.com/multi30k/dataset, or a folder with train.en.gz, train.de.gz and so on.
# The text is tokenized and binarized once, into the cache.
_target_: recipes.translation.TranslationData
root: data/multi30k
source: en
target: de
text:
  _target_: recipes.translation.RawText
  train: train
  valid: valid  # also found as val
  test: test2016  # also found as test_2016_flickr
  merges: 3000
  cache: ${oc.env:XDG_CACHE_HOME,${oc.env:HOME,.}/.cache}/lightning-slowmo
max_tokens: 512  # per batch of one worker
test_max_tokens: 2048
max_length: null  # skip longer training pairs; null: skip only those too long for a batch or the model
batch_multiple: 8
num_workers: 0
seed: ${seed}
bpe: "@@ "
