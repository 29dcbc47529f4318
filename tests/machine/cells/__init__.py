"""The engine of classes that stores cells, in one process."""
