# No compression.
_target_: lightning_slowmo.compression.Identity
