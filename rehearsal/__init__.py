"""One application through its whole life, under load. See docs/testing.md.

``shop`` is the application, ``steps`` is what its operator does, ``load`` is its customers, and
``ledger`` checks the results. Only ``shop`` imports the library, from an installed wheel.
"""
