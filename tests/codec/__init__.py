"""Tests of the encoding of changes, results and values."""
