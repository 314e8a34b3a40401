# Deterministic uniform quantization, for use with error feedback.
_target_: lightning_slowmo.compression.Uniform
bits: 3
bucket: 512
fit_range: false
