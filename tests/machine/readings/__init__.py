"""Tests of snapshots and digests that run between calls."""
