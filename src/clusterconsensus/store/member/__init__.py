"""The code that runs beside one member. It may use that member's clock and event loop.

It reads the replicated state, and changes it only by proposing changes. ``housekeeping`` expires
leases and compacts the history, ``watch`` delivers events, ``service`` and ``watch_server`` serve
external clients, and ``inspector`` produces the listings for operators.
"""
