"""The operator's view of a store, for the admin page, the ``store`` command and the metrics.

``scans`` derives the ``rows`` from the recipes' keys, ``inspector`` divides them into pages, and
``breaking`` takes a lock from its holder.
"""
