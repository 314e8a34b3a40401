# Uncompressed values, sent in the way of compressed messages.
_target_: lightning_slowmo.compression.Identity
