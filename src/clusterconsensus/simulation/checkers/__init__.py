"""Who judges what members, disks and clients do. They believe nobody.

While a run goes on: ``invariants`` (cores), ``durable_view`` (what is durable),
``state_invariants`` (state
machines). Afterwards: ``history`` with ``models`` and ``linearizability`` (what clients saw).
"""
