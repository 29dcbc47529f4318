"""The committed state as bytes. No module here knows a class of the application.

``trees`` has the format of a cell, and ``sections`` a dict of cells. ``store`` holds all sections,
and deletes what ``links`` finds unreachable. ``batches`` has the format of writes in the log, which
``deltas`` keeps short, and ``snapshots`` that of the whole store.
"""
