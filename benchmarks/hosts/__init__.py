"""Emulated hosts on one machine: their network, their processes, and the loop in which they train."""
