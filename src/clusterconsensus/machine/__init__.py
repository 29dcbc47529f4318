"""A plain class as a state machine: its methods are the changes, its attributes the state.

``base`` has the class, ``methods`` the calls, and ``attributes`` the snapshot format. ``encoder``
and ``corrections`` make snapshots exact. ``fields`` and ``guard`` detect a new version of a class
that would lose or rewrite the data of an earlier one.
"""

from clusterconsensus.machine.base import Machine, call, check_machine
from clusterconsensus.machine.commits import MethodCall
from clusterconsensus.machine.guard import screen
from clusterconsensus.machine.methods import Method
from clusterconsensus.machine.queries import query

__all__ = ["Machine", "Method", "MethodCall", "call", "check_machine", "query", "screen"]
