"""The entry points: a file for each Trainer strategy, and for plain loops, Fabric and transformers.

They may import every folder here, and the earlier layers.
"""
