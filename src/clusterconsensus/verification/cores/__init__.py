"""A harness that runs consensus cores one message at a time, for stories and random schedules.

It runs ``Replica`` without an event loop, a journal or files, and the caller triggers every step.
Reading order: ``member`` (a core with its disk, state machine and client), ``network`` (packets in
flight), ``clients`` (requests), ``cluster`` (iterations and time), ``story`` (scripts), ``fuzz``
(random schedules).
"""
