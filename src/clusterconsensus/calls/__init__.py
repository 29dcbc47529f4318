"""The calls that an external client can make to any member, as plain data.

Each call is a struct tagged with its name, so that it can be sent as JSON or in any other format.
Results are plain data too. Every call needs one of three *permissions*. A failed call returns a
``Failure``, from which the client rebuilds the error that the participant raised.

Changes, queries and results must be representable in JSON. A typed codec receives a change as
untyped MessagePack would decode it: a dict for a dataclass or a Struct.
"""

# ruff: noqa: F403 (the names of these modules are public under this package)
from clusterconsensus.calls.json_limits import *
from clusterconsensus.calls.kinds import *
from clusterconsensus.calls.permissions import *
from clusterconsensus.calls.results import *
