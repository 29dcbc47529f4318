"""Tools that verify this library. Applications do not need them.

``cores`` runs consensus cores without the runtime, one message at a time, from scripts
(``stories``) or random schedules. ``explorer`` tries every order of events in a small cluster.
``journals`` tests the journal against every crash state of a disk. ``mutants`` holds deliberate
bugs, which prove that the checks can fail.

Complete clusters are simulated in ``simulation``, which also tests users' state machines.
"""
