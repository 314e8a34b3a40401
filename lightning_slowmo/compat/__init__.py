"""Backward compatibility: deprecated names and arguments, and the migration of older checkpoints."""
