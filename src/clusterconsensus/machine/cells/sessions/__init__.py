"""The sessions, which provide the attributes of ``self`` while the application's code runs.

A ``transaction`` is a call on a member. It gets new objects from a ``checkout`` of the cells of a
``replica``, and ends with their writes, which ``nulls`` checks. A ``direct`` call is one of a unit
test, which gets the machine's own objects, and ends with a ``dry_run`` of those checks. ``calls``
has what both share, and ``savepoints`` undo a part of either. ``costs`` explains a slow call.

``queries`` get the objects of a ``cache`` that no call uses, and ``state`` is the instance that the
application keeps. ``reads`` has what both share.

``views`` stand in for tables, ``results`` replaces those in a result, and ``declaration`` has what
a class declares.
"""
