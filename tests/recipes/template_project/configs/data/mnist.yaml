_target_: src.modules.Blobs
batch_size: 32  # global
cache: null
