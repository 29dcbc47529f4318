"""Tests of registered jobs and their workers."""
