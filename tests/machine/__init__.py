"""Tests of replicated classes, their versions and their repair."""
