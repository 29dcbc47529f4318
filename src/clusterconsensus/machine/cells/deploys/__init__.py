"""Checks, takes over and erases the data of a class's other versions.

At its start, it must be able to read everything (``inspection``). Before its first call as master,
it logs its layout and its new attributes (``takeover``). Once all members have it, it erases the
data that it has retired (``erasure``).
"""
