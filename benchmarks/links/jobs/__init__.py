"""Whole fine-tuning jobs on two hosts, timed by phase."""
