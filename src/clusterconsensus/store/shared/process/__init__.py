"""A shared member in a process of its own: ``Store(..., shared="process")``.

Each worker keeps a connection to that process (``launcher``), and starts it if there is none
(``spawn``, ``bootstrap``). The process (``member``) runs while workers are connected (``roster``).
It moves if it cannot serve where it is (``placement``).
The end of a connection shows each side that the other has gone.
"""
