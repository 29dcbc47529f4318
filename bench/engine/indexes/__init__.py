"""Measures the indexes of a table beside those of SQLite."""
