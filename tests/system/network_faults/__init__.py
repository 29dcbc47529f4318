"""Tests with members on separate virtual hosts, connected by a real network with injected
faults.
"""
