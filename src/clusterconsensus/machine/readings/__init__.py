"""Lets a snapshot or a digest read an atomic ``Machine`` while its calls go on.

The invariant: before a call gets hold of an object, each open ``EarlierState`` has a copy of it and
of all that it reaches. So an object without a copy is unchanged.

A call normally gets its objects from ``self``, and the undo log shows them to the ``observers``. It
could also get one through a reference outside the state, such as a cache. ``references`` finds such
objects by their reference counts, and ``outside`` lets no such reference end unnoticed. When in
doubt, a reading fails with ``SpoiledError``, and must be repeated while calls wait. A call never
fails because of a reading.
"""
