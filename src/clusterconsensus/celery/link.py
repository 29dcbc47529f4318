"""The calls of one Kombu connection on its store."""

from collections.abc import Awaitable, Callable
from functools import partial

from clusterconsensus.celery.outages import ResultT, call_in_loop, call_store
from clusterconsensus.celery.stores import StoreAccess
from clusterconsensus.store.api import BaseStore
from clusterconsensus.sync.call_queue import Call
from clusterconsensus.sync.wrapper import bridge_of, wrapped


class StoreLink:
    """The store that a URL selected when a connection was made, and its namespace in ``access``."""

    def __init__(self, access: StoreAccess) -> None:
        self.access = access
        self.store = access.store

    def call(self, call: Callable[[], ResultT], *, is_idempotent: bool = True) -> ResultT:
        """Make a request through the blocking store."""
        return call_store(self.store, call, is_idempotent=is_idempotent)

    def call_async(
        self, function: Callable[[BaseStore], Awaitable[ResultT]], *, is_idempotent: bool = True
    ) -> ResultT:
        """Make requests through the async store, and wait for their result."""
        return call_in_loop(self.store, function, is_idempotent=is_idempotent)

    def begin(
        self,
        function: Callable[[BaseStore], Awaitable[ResultT]],
        *,
        on_done: Callable[[], None] | None = None,
    ) -> Call[ResultT]:
        """Start work in the store's event loop, after the work that was begun earlier."""
        call = Call(partial(function, wrapped(self.store)), on_done)
        call_store(self.store, partial(bridge_of(self.store).begin, call))
        return call
