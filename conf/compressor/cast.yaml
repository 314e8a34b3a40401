# Casts to a lower-precision type.
_target_: lightning_slowmo.compression.Cast
to: bf16
bucket: 512  # for int8
