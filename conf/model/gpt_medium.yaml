# Six layers, 384 wide: 11 million parameters with 2,048 tokens. A CPU core computes 1,000 tokens per second.
defaults:
  - gpt_small

layers: 6
width: 384
heads: 6
