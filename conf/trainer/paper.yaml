# The experiment's cluster, from its `machines`; torchrun or srun starts the processes, see docs/recipes/cluster.md.
defaults:
  - multi_node

num_nodes: ${machines.num_nodes}
devices: ${machines.devices}
precision: ${machines.precision}
