"""One application through its whole life, under load. See README.md in this folder.

``shop`` is the application, ``steps`` is what its operator does, ``load`` is its customers, and
``ledger`` checks the results. Only ``shop`` imports the library, from an installed wheel.
"""
