"""Fault injection for simulated clusters.

Each fault is a function that takes a ``FaultContext`` and a random generator, injects the fault and
returns a description for the trace, or "" if it found no suitable target. ``plan`` decides which
faults a seed has and when, ``injector`` runs them, and ``base`` holds the shared helpers. The other
modules group the faults by what they affect.
"""
