"""``slowmo-check`` as a module, for ``torchrun -m lightning_slowmo.commands.check``."""

from lightning_slowmo.commands.check.command import main

if __name__ == "__main__":
    main()
