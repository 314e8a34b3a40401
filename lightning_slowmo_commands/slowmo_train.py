"""``slowmo-train`` as a module, for launchers that start a given Python on nodes whose PATH may lack the command."""

from lightning_slowmo_commands import train

if __name__ == "__main__":
    train()
