"""``slowmo-train`` as a module, for launchers that start a given Python on nodes whose PATH may lack the command."""

import os
import sys

if __name__ == "__main__":
    if sys.path[0] == os.getcwd():  # python -m puts it first, where it would shadow installed packages
        del sys.path[0]
    from lightning_slowmo.commands import train

    train()
