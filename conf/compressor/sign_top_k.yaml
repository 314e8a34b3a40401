# The signs of each tensor's top-k elements, scaled by their mean magnitude.
_target_: lightning_slowmo.compression.SignTopK
fraction: 0.01
k: null
