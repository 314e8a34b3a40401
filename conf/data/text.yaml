# Any text file; the last tenth of it is for evaluation.
_target_: recipes.text.TextFile
path: null  # null: Act I of Shakespeare's Coriolanus, 35 kB, which is installed with the recipes
cache: ${oc.env:XDG_CACHE_HOME,${oc.env:HOME,.}/.cache}/lightning-slowmo  # for the tokens of files above 1 MB
tokens: character  # or byte_pair
vocabulary: 256
length: 64
batch_size: 16  # per process
test_batch_size: 64
test_share: 0.1
seed: ${seed}
held_out: 0  # fraction of the training text held out for validation; 0: validate on the last tenth
