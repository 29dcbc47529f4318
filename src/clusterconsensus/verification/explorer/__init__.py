"""The explorer: a bounded model checker for a small cluster of real consensus cores.

Unlike random schedules, it is exhaustive. Within its bounds it tries every order of deliveries,
losses, duplicates, syncs, crashes and elections, and checks the invariants after every move. It
reports a violation as a short story that reproduces it::

    found = explore(Bounds(members=3, ballots=2, changes=1))
    if found.violation:
        print(found.violation.rule, found.violation.text)
        print(found.violation.story())

Theory of operation
===================

The production cores are deterministic: a step depends only on the member's state and the event.
Each distinct step is therefore computed once and cached, and a cluster state is a tuple of a few
integers. ``transitions`` explains what the model omits (mainly time) and why that is safe.

Reading order: ``bounds``, ``freezing`` (a core's state as a value), ``member_state`` (one member),
``checks`` (the invariants), ``transitions`` (a member's steps), ``space`` (the cluster),
``search``, ``counterexample``.

The explorer does not cover membership changes, reads, sessions or behaviour that depends on timing.
"""

from clusterconsensus.verification.explorer.bounds import Bounds
from clusterconsensus.verification.explorer.counterexample import Counterexample
from clusterconsensus.verification.explorer.search import Exploration, Progress, explore

__all__ = ["Bounds", "Counterexample", "Exploration", "Progress", "explore"]
