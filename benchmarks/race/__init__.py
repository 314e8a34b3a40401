"""A race from the start of training to its end, by the clock."""
