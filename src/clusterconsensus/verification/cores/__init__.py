"""A harness that runs consensus cores one message at a time, for stories and random schedules.

It runs ``Replica`` without an event loop, a journal or files, and the caller triggers every step.
Reading order: ``member`` (a core with its disk, state machine and client), ``cluster`` (iterations,
message delivery, time), ``checker`` (invariants), ``story`` (scripts), ``fuzz`` (random schedules).
"""
