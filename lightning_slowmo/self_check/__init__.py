"""``slowmo-check``: verifies this package on the user's devices and network."""
