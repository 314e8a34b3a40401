"""The engine that drives an algorithm in any training loop: syncs, membership, the averaged model, checkpoints."""
