"""A GPU for machines without one, for the benchmarks of launches and memory, and for the tests."""
