"""The snapshots of a ``Machine``.

``attributes`` has the format, and ``encoder``, ``decoder`` and ``corrections`` make it exact.
``evolution`` adapts the records of another version of the class, also for calls.
"""
