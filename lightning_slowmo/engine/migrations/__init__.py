"""Turns what earlier releases have saved into today's format, from dictionaries to dictionaries.

No migration runs a collective or touches a runtime. It reads the parameters' names, shapes and groups from a
:class:`~lightning_slowmo.engine.migrations.run.Run`.

=======  ===========  ================================================================================================
format   releases     what differs from the next format
=======  ===========  ================================================================================================
1 and 2  0.1, 0.2     a folder has ``shared.pt`` and a file for each worker; slow state is lists of tensors, in the
                      order of the parameters, in dictionaries that are nested as the algorithms are
3        0.3 - 0.6    the state has no version; residuals are vectors of buckets, and a pending sync is a flag
4        0.7          a tensor that is identical within a node is in the file of each process
5        0.8          per-worker files end in ``.ckpt``; only they have a sharded model's optimizer and slow state
6        0.9 - 0.11   the folder of per-worker files is directly beside the checkpoint
7        0.12 - 0.17  the algorithm's settings are not stored
8        0.18, 0.19   each per-worker file has the sent values and the results of the syncs in flight
9        from 0.20    this is today's
=======  ===========  ================================================================================================
"""
