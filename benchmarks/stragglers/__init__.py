"""What a worker waits for and sends as the workers become more: measured up to dozens, and computed up to 256."""
