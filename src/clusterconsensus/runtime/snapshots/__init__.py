"""Taking, transferring and restoring snapshots of the state.

``snapshotter`` takes them, ``transfers`` sends and receives their chunks, ``restore`` reconciles
them with the journal at startup, and ``manager`` performs the core's snapshot effects. ``scrubber``
finds corruption on disk.
"""
