"""Fault-tolerant elastic training: the membership of workers that join and leave, and the rendezvous server."""
