"""The methods that the race compares, their tuning, and its data."""
