"""Drives, reloads and inspects a store's state machine without a cluster."""

import io
import sys
from copy import deepcopy
from itertools import count

from clusterconsensus.state import Context, whole
from clusterconsensus.store import Range, StoreState

ALL = Range(b"\0", b"\0")


class Store:
    """A state with the contexts that a participant would bring."""

    def __init__(self):
        self.state = StoreState()
        self._sequence = count(1)

    def __call__(self, change):
        return self.state.apply(change, Context(next(self._sequence), 0, 0.0, 1))

    def values(self):
        return {kv.key: kv.value for kv in self.state.query(ALL).kvs}


def reloaded(state):
    copy = StoreState()
    copy.install(io.BytesIO(whole(state.snapshot())))
    return copy


def contents(state):
    space, leases = state.space, state.leases
    return (
        (space.revision, space.current, space.compacted, state.size_bytes, space.history_bytes),
        (len(space.keys), list(space.keys.values()), list(space.history)),
        (deepcopy(dict(leases)), dict(state.addresses), state.quota_bytes),
        deepcopy((leases.undated, list(leases.dated.items()), leases.clock_ms, leases.checkpoint)),
    )


def work(function, *arguments):
    """Return the number of calls, also of built-in functions, that a function makes."""
    events, earlier = [], sys.getprofile()
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        function(*arguments)
    finally:
        sys.setprofile(earlier)
    return events.count("call") + events.count("c_call")
