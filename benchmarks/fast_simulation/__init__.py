"""A faster simulation of the scaled tables' workers, with which a CPU can tune and repeat them.

    slowmo-reproduce multi30k_long trainer._target_=benchmarks.fast_simulation.trainer

The networks of these tables are so small that ``SimulatedStrategy`` spends much of its time on overhead. Here each
worker's model is one flat vector, and functions that are written for these two networks compute the gradients. The
package's algorithms, and the recipes' initial weights, batches, optimizer, schedule and evaluation stay the same.
The results differ by rounding, and in CIFAR-10's random crops and flips; a stored row's ``command`` says whether it
took this simulation. Runs cannot be resumed, and other models, compression and ``lean`` are refused.

``compiled_trainer`` in place of ``trainer`` computes the gradients of CIFAR-10's network in C++, for batches that are
multiples of 16. It needs a C++ compiler, as does the transformer. Install the clone with ``pip install -e``.

These commands tune, train, report and publish SlowMo's CIFAR-10 table with the paper's batch::

    fast="data.root=data/cifar10-jpeg trainer._target_=benchmarks.fast_simulation.compiled_trainer"
    slowmo-tune cifar10_small_network --processes 2 --grid optimizer.lr=x0.5,x1,x2 $fast
    slowmo-reproduce cifar10_small_network --parallel 2 $fast
    python -m benchmarks.recipe_rows outputs/reproduce/cifar10_small_network --out recipes/results/papers/runs.jsonl
    make figures

The experiments' files have the rates that the search chose. To train with those of another search, give its
``tuned.json`` to ``--tuned``.
"""

from benchmarks.fast_simulation.strategy import compiled_trainer, trainer

__all__ = ["compiled_trainer", "trainer"]
