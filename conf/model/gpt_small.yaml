# A GPT of 0.1 M parameters. With an FSDP2 strategy, each block is sharded separately.
_target_: recipes.text.LanguageModel
vocabulary: ${data.vocabulary}
length: ${data.length}
layers: 2
width: 64
heads: 4
