"""Checks and warnings that change no weight."""
