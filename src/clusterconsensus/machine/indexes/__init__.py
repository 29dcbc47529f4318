"""Keeps the rows of a ``Table`` in the order of a key.

The invariant: at each lookup and between calls, an index equals a sorted scan of its table. It has
no history, and is not part of snapshots, digests or the log. Only its declaration is recorded.

An *entry* is the position of a row, as bytes (``ordering``, ``definition``). A machine's
``Catalog`` has the ``Entries`` of each index. Before a lookup and before its commit, a call moves
the rows that it has written or may have changed in place (``upkeep``, ``holders``).
"""
