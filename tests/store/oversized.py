"""Changes with an oversized value. As a program of 0.6.0, it prints what members compare."""

import json

from clusterconsensus.state import Context
from clusterconsensus.store import Put, StoreError, StoreState, Transaction
from clusterconsensus.store.model import atomic_operations as atomic
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES

LARGE = b"x" * (MAX_VALUE_BYTES + 1)

PLAIN = (Put(b"k", LARGE), Transaction((), (Put(b"k", LARGE),)))
ATOMIC = (
    atomic.PutExpiring(b"k", LARGE, 1, 60),
    atomic.PutIf(b"k", LARGE, 1, 60, 0),
    atomic.CacheWrite(b"c", atomic.CacheAction.SET, ((b"k", LARGE),), None, 1, 2**30),
    atomic.Enqueue(b"l/", b"a", LARGE, 1, 60),
    atomic.TryEnqueue(b"l/", b"a", LARGE, 1, 60),
    atomic.QueuePut(b"q", LARGE),
    atomic.Append(b"q", LARGE),
    atomic.AppendWith(b"q", b"", puts=((b"k", LARGE),)),
)


def errors_at(level):
    """Yield the errors of the changes in log entries of a level."""
    for change in (*PLAIN, *ATOMIC):
        try:
            StoreState().apply(change, Context(1, 0, 0.0, 1, level=level))
        except StoreError as error:
            yield error


if __name__ == "__main__":
    from clusterconsensus.runtime import outcomes  # its place in 0.6.0

    print(json.dumps([outcomes.comparable(outcomes.failure(e), 6).hex() for e in errors_at(6)]))
