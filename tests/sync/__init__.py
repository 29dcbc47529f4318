"""Tests of the blocking API."""
