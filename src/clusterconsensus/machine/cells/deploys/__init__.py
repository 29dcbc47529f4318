"""What a class does with the data of its other versions.

At its start, it must be able to read everything (``inspection``). Before its first call as master,
it logs its layout and its new attributes (``takeover``). Once all members have it, it erases the
data that it has retired (``erasure``).
"""
