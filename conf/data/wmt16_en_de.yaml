# WMT'16 English-German: the output of fairseq-preprocess. BLEU uses test.de in the same folder, if it exists.
_target_: recipes.translation.TranslationData
root: data/wmt16_en_de
source: en
target: de
text: null
max_tokens: 3584  # per batch of one process
test_max_tokens: null
max_length: null  # skip longer training pairs; null: skip only those too long for a batch or the model
batch_multiple: 8
num_workers: 1
seed: ${seed}
bpe: "@@ "
