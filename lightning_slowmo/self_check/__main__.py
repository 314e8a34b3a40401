"""``slowmo-check`` as a module, for ``torchrun -m lightning_slowmo.self_check``."""

from lightning_slowmo.self_check.command import main

if __name__ == "__main__":
    main()
