"""The tests. ``pyproject.toml`` lists the markers, which decide the target of the Makefile that runs a test.

Where a test belongs:

* Tests mirror the source's folders. A file has the name of its module, and then perhaps a topic, as in
  ``test_trainer_gossip.py``. One that covers all modules of its folder starts with ``test_all_``.
* What several files share goes into a module without ``test_`` in its name.

How to keep it cheap:

* Simulate several workers in one process, with ``taking_turns`` in ``on_workers.py``, unless you test the behaviour of
  processes. Several fits can share the processes of one call of ``harness.py``.
* A worker process costs 0.04 s and a tiny fit 0.08 s, unless they import a library that ``preload.py`` lacks.
* Start a command with ``python()`` from ``preloaded``, which has already imported torch and Lightning. If you suspect
  it of causing a failure, set ``SLOWMO_TESTS_PYTHON`` to the path of the ordinary interpreter.
* Cover a product of options with ``pairwise.py``, and take the distinct presets from ``algorithms/presets.py``.
* Mark a test ``slow`` if it still takes 20 seconds, as ``--durations=30`` shows. Mark the further cases of a test that
  CI runs likewise, however quick they are: other numbers of workers, presets or versions.

A test fails after 5 minutes, and a long one after 30. Multiply its own timeouts by ``busy()`` from ``harness.py``, so
that they hold on a loaded machine. Tests that need a GPU, root, Ray or SLURM are listed when they are skipped.
"""
