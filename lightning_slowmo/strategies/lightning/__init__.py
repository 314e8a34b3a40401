"""What all strategies need of Lightning: its types, its private API, its command line and its start-up."""
