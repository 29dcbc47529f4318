"""Compares the Django backends with those on PostgreSQL and on Valkey with RQ.

Every variant runs the same ``project`` on three hosts, each with one web process (``child``) and
one task worker with its default options (``deployments``). ``scenarios`` has the measurements.
"""
