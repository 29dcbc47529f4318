"""Tests of the indexes of tables."""
