"""The transactions of a ``TransactionalState``.

``committer`` writes the marks and bookmarks, and commits. ``commit_schedule`` finds the moments
between entries for commits and reads. Such a state is also a ``DiskState``, so
``runtime.disk_state`` opens it, and decides whether a start may trust its bookmark.
"""
