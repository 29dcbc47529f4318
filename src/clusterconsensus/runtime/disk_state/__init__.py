"""The life of a ``DiskState``, whose files are a cache of the snapshots and the journal.

``bookmark`` decides whether a start may use those files. ``custodian`` opens and closes the state.
The commits of a ``TransactionalState`` are in ``runtime.transactions``.
"""
