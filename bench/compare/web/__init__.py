"""Compares the blocking store with Redis, as the workers of a web application see them.

Every variant has three hosts of four worker processes (``deployments``). The workers (``child``)
execute the same ``scenarios`` through an interface that hides the client library (``backends``,
``jobs``, ``bulk``).
"""
