"""A state machine that keeps a large file on disk."""
