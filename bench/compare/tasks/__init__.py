"""Compares tasks with results: ``@jobs.task``, Celery on the store, and Celery on Valkey.

Each worker runs four tasks at once, and a task adds two numbers. The store has three members, and
the workers and callers are on a follower's host. Valkey is one server that syncs nothing.
"""
