"""Tests of atomic classes."""
