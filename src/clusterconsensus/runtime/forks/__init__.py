"""Snapshots and digests of a ``Machine`` in a forked child (``Settings.snapshot_in_fork``).

The work starts in slices. If it takes long, a child finishes it on its copy of the memory, while
the member applies further calls. The child only computes; the member alone writes files.

``forker`` decides when to fork, and ``hazards`` finds reasons not to. ``child`` is the member's
handle of the process, which runs ``child_main`` and sends ``reports``.
"""
