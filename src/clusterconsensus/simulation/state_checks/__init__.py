"""Checks that find bugs in a state machine before they break a cluster.

A state that is not deterministic, or whose snapshot omits a field, works on one member but makes
several diverge. These checks apply generated changes to the user's state machine. Each finding
gives the problem, the change that reproduces it and a suggested fix::

    findings = check_state("shop.stock:Stock", "shop.stock:any_change")
    print(findings.describe())
    assert findings.ok

- The **factory**, usually the class, takes no arguments and returns an empty ``State``. A ``codec``
  attribute on it or on its module replaces the default ``Codec``.
- The **workload** takes a ``random.Random`` and returns one change. It must use no other source of
  randomness, so that a seed always gives the same changes.

The checks, by the name that their findings carry:

- ``sentinels``: no method uses a clock, a random source, the environment, the network, or
  other files than those of a ``DiskState``;
- ``determinism``: processes with different hash seeds, clocks and time zones return the same
  results, and so does a second instance in one process;
- ``snapshot`` and ``install``: a snapshot is bytes, or chunks that later changes do not affect.
  Taking it changes nothing, and installing it into an empty or used state restores the original;
- ``resume``: a ``DiskState`` that opens the files of a closed one continues where that has stopped;
- ``transactions``: after a crash, the bookmark of a ``TransactionalState`` describes its data, and
  no change rolls back another;
- ``results``: every result can be encoded, and none is a mutable part of the state;
- ``raising``: a change that raises leaves the state unchanged.

A class whose calls run only on the master has the fewer checks of ``cells``. For such a class,
``determinism`` is only a warning that a seed cannot be repeated.

Reading order: ``findings``, ``apply``, the in-process ``result_checks``, ``snapshots``, ``resume``
and ``transactions``, then ``determinism`` with ``messages`` and ``child``, and ``suite``.
"""

from clusterconsensus.machine.loading import (
    LoadedState,
    LoadError,
    Workload,
    load_state,
    load_workload,
)
from clusterconsensus.simulation.state_checks.findings import Finding, Findings
from clusterconsensus.simulation.state_checks.suite import check_state

__all__ = [
    "Finding",
    "Findings",
    "LoadError",
    "LoadedState",
    "Workload",
    "check_state",
    "load_state",
    "load_workload",
]
