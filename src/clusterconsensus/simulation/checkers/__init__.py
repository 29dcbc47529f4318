"""Checkers that observe members, disks and clients without trusting what they report.

During a run: ``invariants`` (consensus cores), ``durable_view`` (disk contents) and
``state_invariants`` (state machines). After it: ``linearizability`` checks the clients' ``history``
against the ``models``.
"""
