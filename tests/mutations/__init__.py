"""Mutation testing: faults that are planted in a copy of the source, one at a time, and that the tests must catch."""
