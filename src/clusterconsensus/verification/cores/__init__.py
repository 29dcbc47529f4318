"""Bare cores, message by message: what stories and random schedules run.

No event loop, no journal, no bytes on a disk: only ``Replica``, with a small world around it in
which nothing happens by itself. Reading order: ``member`` (a core, its disk, its state machine, its
client), ``cluster`` (turns, deliveries, time), ``checker`` (the invariants), ``story`` (scripts),
``fuzz`` (random schedules).
"""
