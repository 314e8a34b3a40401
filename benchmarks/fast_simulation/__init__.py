"""A faster simulation of the scaled tables' workers, with which a CPU can tune and repeat them.

    slowmo-reproduce multi30k_long trainer._target_=benchmarks.fast_simulation.trainer

The networks of these tables are so small that ``SimulatedStrategy`` spends much of its time on overhead. Here each
worker's model is one flat vector, and functions that are written for these two networks compute the gradients. The
package's algorithms, and the recipes' initial weights, batches, optimizer, schedule and evaluation stay the same.
The results differ by rounding, and in CIFAR-10's random crops and flips. Runs cannot be resumed.

``compiled_trainer`` in place of ``trainer`` computes the gradients of CIFAR-10's network in C++, for large batches.
"""

from benchmarks.fast_simulation.strategy import compiled_trainer, trainer

__all__ = ["compiled_trainer", "trainer"]
