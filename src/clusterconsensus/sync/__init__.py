"""The blocking twin: a participant for threads, Flask and Django.

Theory. The asynchronous participant runs unchanged in an event loop, and the loop in a thread of
its own (``loop_thread``). What any other thread asks is posted there in batches, and the thread
sleeps until it has its answer (``call_queue``). So there is one implementation of everything, and
the
changes of many threads share log entries and syncs as those of many tasks do.

``Store`` is a store's member for threads; ``Client`` and ``StoreClient``, with the extra ``http``
or ``cli``, use a cluster from outside. The recipes of both are in ``recipes``.

``bridge`` says who may call and what an end does, ``participant`` is the public face, ``events``
the way back, ``beside`` for what is asynchronous and has to be there too. Needs the extra ``sync``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from clusterconsensus.sync.beside import beside
from clusterconsensus.sync.events import EventStream
from clusterconsensus.sync.loop_thread import LoopThread
from clusterconsensus.sync.participant import Participant
from clusterconsensus.sync.store import Store

if TYPE_CHECKING:
    from clusterconsensus.sync.client import Client, StoreClient

__all__ = [
    "Client",
    "EventStream",
    "LoopThread",
    "Participant",
    "Store",
    "StoreClient",
    "beside",
]


def __getattr__(name: str) -> Any:
    """Clients need an extra, so they are imported when they are asked for."""
    if name in ("Client", "StoreClient"):
        from clusterconsensus.sync import client

        return getattr(client, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
