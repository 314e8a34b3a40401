# A transformer for some tens of thousands of sentences. More fairseq settings: +model.settings.NAME=VALUE
_target_: recipes.translation.Translation
architecture: transformer
settings:
  encoder_embed_dim: 128
  encoder_ffn_embed_dim: 256
  encoder_layers: 3
  encoder_attention_heads: 4
  decoder_layers: 3
  decoder_attention_heads: 4
  encoder_normalize_before: true
  decoder_normalize_before: true
  dropout: 0.1
  share_all_embeddings: true
label_smoothing: 0.1
generation:
  beam: 5
  max_len_a: 1.2
  max_len_b: 10
val_beam: 1
