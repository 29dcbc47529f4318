"""Simulated implementations of the interfaces through which a participant does I/O.

``loop`` provides virtual time and one event loop per process, and ``guard`` blocks real I/O.
``disk``, ``network``, ``clock`` and ``worker`` model the hardware. These modules provide the
mechanisms for faults; the ``faults`` package decides when to use them.
"""
