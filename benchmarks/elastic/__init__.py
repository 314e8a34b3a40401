"""Elastic training: its goodput under faults, and the cost of its rendezvous."""
