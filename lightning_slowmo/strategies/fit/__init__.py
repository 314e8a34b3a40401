"""What accompanies the engine during a fit: padding, clocks, stops, skipped steps and logs."""
