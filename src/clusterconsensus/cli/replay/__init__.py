"""Replays a member's logged calls with the previous and the current code, and compares them.

Begin with ``steps``. ``source`` copies the input. Each version of the code runs ``child`` in its
own ``process``, which applies calls as ``messages`` request. A ``comparison`` lets the ``scanner``
keep a ``pair`` of them in step. ``states`` compares what they hold, and ``skips`` excuses the calls
that a deploy will not see again. ``trial`` then puts the new version in force. ``duties`` checks
the calls that the master makes by itself. The findings go into a ``report``.
"""
