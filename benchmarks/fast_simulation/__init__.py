"""A faster simulation of the scaled tables' workers, with which a CPU can tune and repeat them.

    slowmo-reproduce multi30k_long trainer._target_=benchmarks.fast_simulation.trainer

The networks of these tables are so small that ``SimulatedStrategy`` spends much of its time on overhead. Here each
worker's model is one flat vector, and functions that are written for these two networks compute the gradients. The
package's algorithms, and the recipes' initial weights, batches, optimizer, schedule and evaluation stay the same.
The results differ by rounding, and in CIFAR-10's random crops and flips; a stored row's ``command`` says whether it
took this simulation. Runs cannot be resumed, and other models, compression and ``lean`` are refused.

``compiled_trainer`` in place of ``trainer`` computes the gradients of CIFAR-10's network in C++, for batches that are
multiples of 16. It needs a C++ compiler, as does the transformer. Install the clone with ``pip install -e``.
"""

from benchmarks.fast_simulation.strategy import compiled_trainer, trainer

__all__ = ["compiled_trainer", "trainer"]
