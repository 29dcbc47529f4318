"""The pauses and the memory of a large store."""
