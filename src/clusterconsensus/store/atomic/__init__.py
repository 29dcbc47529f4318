"""Atomic operations: the steps of the recipes, each executed as one change (feature level 4).

``operations`` defines them and ``layout`` names the keys that they write. Members run
``validation`` and ``execution``, helped by ``indexes``. Until every member supports the level,
callers run ``fallback`` instead.
"""
