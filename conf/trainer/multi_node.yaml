# Multi-node training; torchrun or srun starts the processes, see docs/recipes/cluster.md.
defaults:
  - gpu

num_nodes: 2
devices: 8  # per node
as_in_paper: true  # a paper's experiment keeps its workers and its global batch; false: each process is a worker
