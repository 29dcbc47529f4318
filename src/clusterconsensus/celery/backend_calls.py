"""Idempotent calls on the store that raise the errors of a result backend.

With ``waits_for_store``, and always within a worker's task, a call waits for the end of an outage
or for room in a full store, instead of raising.
"""

from collections.abc import Callable

from celery.exceptions import BackendGetMetaError, BackendStoreError, OperationalError

from clusterconsensus.celery.outages import BlockingStore, call_store


class ChordStartError(BackendStoreError, OperationalError):
    """A failure to store a new chord.

    It is raised from the chord's ``delay``, whose callers expect a broker's ``OperationalError``.
    """


def read_store[ResultT](
    store: BlockingStore, read: Callable[[], ResultT], *, waits_for_store: bool = False
) -> ResultT:
    """Return the result of ``read``, and raise the store's errors as ``BackendGetMetaError``."""
    try:
        return call_store(store, read, waits_for_store=waits_for_store)
    except OperationalError as error:
        raise BackendGetMetaError(str(error)) from error


def write_store[ResultT](
    store: BlockingStore, write: Callable[[], ResultT], *, waits_for_store: bool = False
) -> ResultT:
    """Return the result of ``write``, and raise the store's errors as ``BackendStoreError``."""
    try:
        return call_store(store, write, waits_for_store=waits_for_store)
    except OperationalError as error:
        raise BackendStoreError(str(error)) from error


def write_new_chord(store: BlockingStore, write: Callable[[], None]) -> None:
    """Call ``write`` to set up a chord, and raise the store's errors as ``ChordStartError``."""
    try:
        call_store(store, write)
    except OperationalError as error:
        raise ChordStartError(str(error)) from error
