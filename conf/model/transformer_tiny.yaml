# One layer on each side: for eight simulated workers on a CPU. Runs of a few epochs need no dropout.
defaults:
  - transformer_small

settings:
  encoder_embed_dim: 64
  encoder_ffn_embed_dim: 128
  encoder_layers: 1
  decoder_layers: 1
  dropout: 0.0
generation:
  beam: 4
  lenpen: 0.6
val_beam: null
