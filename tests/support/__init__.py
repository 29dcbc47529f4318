"""Helpers that the tests of several packages share, and the tests of those helpers."""
