# Simulates all workers in one process on one device: experiments of any size without a cluster.
defaults:
  - cpu

accelerator: auto
workers: auto  # the experiment's number of workers, or a number
