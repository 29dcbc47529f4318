"""A store of keys, and what people build with one: locks, elections, queues, counters, groups.

``Store`` is a member of a cluster that keeps a store; ``StoreClient`` (with the extra ``http`` or
``cli``) uses one from outside. Both have the same verbs and recipes, which are in ``BaseStore``.

Reading order: ``operations`` (what can be asked), ``keyspace`` and ``state`` (the state machine),
``housekeeping`` (what the master does by itself), ``api``, ``lease``, ``recipes``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from clusterconsensus.store.api import BaseStore
from clusterconsensus.store.codec import StoreCodec
from clusterconsensus.store.embedded import Store, StoreOnParticipant
from clusterconsensus.store.errors import (
    CompactedError,
    DuplicateKeyError,
    FutureRevisionError,
    InvalidOperationError,
    KeyNotFoundError,
    LeaseExistsError,
    LeaseLostError,
    LeaseNotFoundError,
    StoreError,
)
from clusterconsensus.store.housekeeping import HistoryRetention
from clusterconsensus.store.lease import Lease
from clusterconsensus.store.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    Delete,
    Event,
    KeyValue,
    Put,
    Range,
    SortOrder,
    SortTarget,
    Transaction,
)
from clusterconsensus.store.state import StoreState

if TYPE_CHECKING:
    from clusterconsensus.store.client import StoreClient

# Released names.
Verbs = BaseStore
Window = HistoryRetention

__all__ = [
    "BaseStore",
    "CompactedError",
    "Compare",
    "CompareResult",
    "CompareTarget",
    "Delete",
    "DuplicateKeyError",
    "Event",
    "FutureRevisionError",
    "HistoryRetention",
    "InvalidOperationError",
    "KeyNotFoundError",
    "KeyValue",
    "Lease",
    "LeaseExistsError",
    "LeaseLostError",
    "LeaseNotFoundError",
    "Put",
    "Range",
    "SortOrder",
    "SortTarget",
    "Store",
    "StoreClient",
    "StoreCodec",
    "StoreError",
    "StoreOnParticipant",
    "StoreState",
    "Transaction",
    "Verbs",
    "Window",
]


def __getattr__(name: str) -> Any:
    """``StoreClient`` needs an extra, so it is imported when it is asked for."""
    if name == "StoreClient":
        from clusterconsensus.store.client import StoreClient

        return StoreClient
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
