"""Keeps the indexes equal to the rows. Each member computes its own, so no index is stored.

``tables`` builds the indexes of one table, and ``rules`` says which changes they refuse. ``upkeep``
follows the writes to a store. An ``overlay`` follows a running call, and is taken back at its end.
"""
