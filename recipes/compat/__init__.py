"""Keeps the config keys and module paths of earlier versions working."""
