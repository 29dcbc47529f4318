"""Idempotent calls on the store that raise the errors of a result backend."""

from collections.abc import Callable
from typing import TypeVar

from celery.exceptions import BackendGetMetaError, BackendStoreError, OperationalError

from clusterconsensus.celery.outages import BlockingStore, call_store

ResultT = TypeVar("ResultT")


class ChordStartError(BackendStoreError, OperationalError):
    """A failure of a chord's ``delay``, whose callers expect the error of a broker."""


def read_store(
    store: BlockingStore, read: Callable[[], ResultT], *, waits_for_store: bool = False
) -> ResultT:
    """Like ``call_store``, but raise ``BackendGetMetaError``."""
    try:
        return call_store(store, read, waits_for_store=waits_for_store)
    except OperationalError as error:
        raise BackendGetMetaError(str(error)) from error


def write_store(
    store: BlockingStore, write: Callable[[], ResultT], *, waits_for_store: bool = False
) -> ResultT:
    """Like ``call_store``, but raise ``BackendStoreError``."""
    try:
        return call_store(store, write, waits_for_store=waits_for_store)
    except OperationalError as error:
        raise BackendStoreError(str(error)) from error


def write_new_chord(store: BlockingStore, write: Callable[[], None]) -> None:
    """Like ``call_store``, but raise ``ChordStartError``."""
    try:
        call_store(store, write)
    except OperationalError as error:
        raise ChordStartError(str(error)) from error
