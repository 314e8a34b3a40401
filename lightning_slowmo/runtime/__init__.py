"""What the algorithms share: the base classes, schedules, the outer loop, and the compressed all-reduce."""
