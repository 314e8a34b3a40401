# The signs of all elements, scaled by each tensor's mean magnitude. A smaller fraction sends those of the largest.
defaults:
  - sign_top_k

fraction: 1.0
