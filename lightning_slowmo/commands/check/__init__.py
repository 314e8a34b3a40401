"""``slowmo-check``: verifies this package on the user's devices and network.

It has four stages:

* **Ranks.** All ranks print their versions, device and network interface.
* **Collectives.** Known integers pass through each kind of collective. The blocking collectives and the background
  transfers are timed.
* **Syncs.** Each preset trains for 22 steps on seeded gradients. The processes must match simulated workers on the same
  device, and those must match float64 on the CPU. The fused kernels of ``quantized`` must give the plain ones' bytes,
  with and without error feedback, and both are timed.
* **Trainer.** ``allreduce`` must match ``ddp``. With each preset, all ranks must end with equal bits, a resume must be
  exact, and the weights must match those of simulated workers, for ``quantized`` also with error feedback.

More than eight workers run the last two stages in teams of at most eight, so these take as long on any cluster.
"""
