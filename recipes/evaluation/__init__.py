"""The parts of ``slowmo-evaluate``."""
