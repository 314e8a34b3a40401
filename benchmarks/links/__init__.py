"""What crosses the links between hosts: bytes, and the time that bandwidth and round trips cost."""
