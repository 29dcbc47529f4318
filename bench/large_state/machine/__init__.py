"""The pauses of a large ``Machine``."""
