"""Tests the journal against every disk state after a power failure, and against bit flips.

``checks`` runs both tests on the real journal. ``scenarios`` defines the operations, ``model`` the
expected contents, and ``crash_states`` enumerates the disk states.
"""
