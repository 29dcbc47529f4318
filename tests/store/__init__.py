"""Tests of the store's keys, leases, watches and recipes."""
