"""The state machine of a store. It runs on every member, and must give the same results on each.

It therefore reads no clock, draws no random number and awaits nothing. ``state`` is the entry
point: it runs each change through ``execution`` on a ``draft`` of the ``keyspace``.
"""
