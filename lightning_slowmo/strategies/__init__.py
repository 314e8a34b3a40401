"""Integrations of the engine: Lightning's Trainer, sharded models, simulated workers, and other training loops."""
