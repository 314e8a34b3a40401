"""The entry points: a file for each Trainer strategy, and for plain loops, Fabric and transformers.

Each folder imports only from those before it:

* ``lightning/`` has what all strategies need of Lightning: its types, private API, command line and start-up.
* ``adapters/`` adapts to DDP, FSDP2, optimizers and the gradient scaler.
* ``fit/`` accompanies the engine during a fit, with padding, clocks, stops and logs.
* ``hooks/`` has the Trainer's hooks, by topic.
"""
