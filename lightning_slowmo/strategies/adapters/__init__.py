"""Adapters to DDP's options and wrappers, to FSDP2's meshes and buffers, to optimizers and to the gradient scaler."""
