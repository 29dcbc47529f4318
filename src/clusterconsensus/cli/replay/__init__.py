"""Replays a member's logged calls with the previous and the current code, and compares them.

``source`` copies the input. Each version of the code runs ``child`` in its own ``process``, which
applies calls as ``messages`` request. ``comparison`` keeps both in step, ``states`` compares what
they hold, and ``skips`` excuses the calls that a deploy will not see again. ``trial`` then puts the
new version in force. The findings go into a ``report``.
"""
