"""Replays a member's logged calls with the previous and the current code, and compares them.

``source`` copies the input. Each version of the code runs ``child`` in its own ``process``, which
applies calls as ``messages`` request. ``comparison`` keeps both in step, and ``values`` names what
differs. The findings go into a ``report``.
"""
