"""Composes and checks the configuration of a run, before anything is built."""
