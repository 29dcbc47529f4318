"""Tests the journal against every disk state after a power failure.

``scenarios`` runs operations on the real journal, ``model`` has the expected contents, and
``crash_states`` enumerates the disk states.
"""
