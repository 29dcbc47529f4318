"""A plain class as a state machine: its methods are the changes, its attributes the state.

``base`` has the class, and ``fields`` describes its records. The packages have its four jobs:
``calls``, ``snapshots``, ``digests`` and ``protection``.
"""

from clusterconsensus.machine.base import Machine, call, check_machine
from clusterconsensus.machine.calls.commits import MethodCall
from clusterconsensus.machine.calls.guard import screen
from clusterconsensus.machine.calls.methods import Method
from clusterconsensus.machine.calls.queries import query
from clusterconsensus.machine.calls.timeouts import pop_timeout

__all__ = [
    "Machine",
    "Method",
    "MethodCall",
    "call",
    "check_machine",
    "pop_timeout",
    "query",
    "screen",
]
