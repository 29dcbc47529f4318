"""The base class of the blocking stores."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Self

from clusterconsensus.store.base_store import BaseStore as AsyncStore
from clusterconsensus.store.model.keys import Text
from clusterconsensus.store.model.operations import (
    Event,
)
from clusterconsensus.sync.generated.store import BaseStoreMethods
from clusterconsensus.sync.job_loops import defer_close
from clusterconsensus.sync.loop_thread import LoopThread
from clusterconsensus.sync.stream import Stream, opened
from clusterconsensus.sync.wrapper import AnyBridge
from clusterconsensus.util.affinity import is_in_event_loop


class BaseStore[StoreT: AsyncStore](BaseStoreMethods[StoreT]):
    """The methods of every blocking store; see ``clusterconsensus.store.BaseStore``."""

    def __init__(self, bridge: AnyBridge[StoreT]) -> None:
        super().__init__(bridge, lambda: bridge.current().service)

    @property
    def loop_thread(self) -> LoopThread:
        """The thread whose event loop runs this store."""
        return self._bridge.current().loop_thread

    def watch(
        self,
        key: Text = b"",
        *,
        prefix: bool = False,
        revision: int = 0,
        timeout: float | None = None,
    ) -> Stream[tuple[int, tuple[Event, ...]]]:
        """Return a stream of the revisions that change a key, each with its events.

        With ``prefix``, watch every key that begins with ``key``. The watch starts at ``revision``,
        by default at the next one. It reports every write that is made after ``with`` has entered
        it, or else its first read raises an error. On a client, the start takes a request, which
        ``timeout`` limits.

        Raises:
            CompactedError: during iteration, if the history no longer holds the next revision.
        """
        return opened(
            Stream(
                self._bridge,
                lambda: self._async.watch(key, prefix=prefix, revision=revision, timeout=timeout),
            )
        )

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *details: object) -> None:
        self.close()

    def start(self) -> None:
        """Make the store ready for use."""
        (self._bridge.redirection or self._bridge).open()

    def close(self) -> None:
        """Let running jobs finish, release all locks and leases, and close the store."""
        bridge = self._bridge.redirection or self._bridge
        if not defer_close(bridge.current(), bridge.close):
            bridge.close()


def call_blocking[ValueT](store: BaseStore[Any], call: Callable[[], ValueT]) -> ValueT:
    """Make a blocking call on a store, for a framework that does so even in its event loop."""
    # In the store's own loop the call must raise, or it would never end.
    if is_in_event_loop() and not store.loop_thread.is_current:
        return _call_in_new_thread(call)
    return call()


def _call_in_new_thread[ValueT](call: Callable[[], ValueT]) -> ValueT:
    """Return the result of a call. Unlike a thread pool, this also works in an exit handler."""
    outcome: Future[ValueT] = Future()

    def run() -> None:
        try:
            outcome.set_result(call())
        except BaseException as error:
            outcome.set_exception(error)

    thread = threading.Thread(target=run, name="clusterconsensus-call")
    thread.start()
    thread.join()
    return outcome.result()
