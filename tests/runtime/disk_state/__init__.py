"""Tests of a ``DiskState``, which keeps its data in files."""
