"""``OutboxHandler``: the application's function that performs the items of an outbox."""

import asyncio
import inspect
import signal
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import copy_context
from types import FunctionType
from typing import Any, Protocol

from clusterconsensus.errors import SettingsError
from clusterconsensus.machine.methods.outboxes import is_outbox_method
from clusterconsensus.util import integrations
from clusterconsensus.util.annotations import bare_signature
from clusterconsensus.util.integrations import CacheBackends
from clusterconsensus.util.signals import reset_in_children_of_context

MAX_ITEMS = 1_000
"""The master works on only this many items of an outbox, so that a backlog costs it nothing."""


class _Method[KeyT, ItemT, ResultT](Protocol):
    """A method with ``@outbox``. With a ``Callable``, mypy would accept a function of any types."""

    __name__: str

    def __call__(self, machine: Any, key: KeyT, item: ItemT, result: ResultT, /) -> None: ...


class OutboxHandler:
    """The function with which the master performs each item of one ``@outbox``, at least once.

    ::

        Participant.from_env(Shop(), outbox_handlers=[OutboxHandler(Shop.charged, charge)])

    Arguments:
        method: The method that has ``@outbox``. It receives the function's result.
        function: Takes a key and a copy of its item, and must be idempotent. If it raises, it is
            called again after a pause, which doubles up to 60 seconds. An async function runs in
            the member's event loop, and any other in a thread of its own. It has no time limit.
            Django's connections are closed or replaced afterwards, and Sentry gets a new scope.
        concurrency: How many items may be running at once, from 1 to 1,000.

    Raises:
        SettingsError: an argument is invalid.

    **Cancellation**: a closing member waits three seconds for running functions. It then cancels
    the async ones and abandons the threads, and the next master repeats their items.
    """

    def __init__[KeyT, ItemT, ResultT](
        self,
        method: _Method[KeyT, ItemT, ResultT],
        function: Callable[[KeyT, ItemT], Awaitable[ResultT] | ResultT],
        *,
        concurrency: int = 16,
    ) -> None:
        if not is_outbox_method(method):
            raise SettingsError(
                "the first argument of OutboxHandler must be a class's method with @outbox, as in "
                f"Shop.charged, not {method!r:.80}"
            )
        if not _takes_key_and_item(function):
            raise SettingsError(
                f"the handler of {method.__name__} must be a function that takes (key, item), not "
                f"{function!r:.80}"
            )
        if type(concurrency) is not int or not 1 <= concurrency <= MAX_ITEMS:
            raise SettingsError(
                f"concurrency must be an integer from 1 to {MAX_ITEMS}, not {concurrency!r:.80}"
            )
        self.method: _Method[Any, Any, Any] = method
        self.function: Callable[[Any, Any], object] = function
        self.concurrency = concurrency

    def __repr__(self) -> str:
        return f"<OutboxHandler of {self.method.__name__}>"


def _takes_key_and_item(function: Callable[..., object]) -> bool:
    # A decorator may supply further arguments, so only its wrapper counts. A proxy hides that.
    if hasattr(function, "__wrapped__") and type(function) is not FunctionType:
        return True
    try:
        bare_signature(function, follow_wrapped=False).bind("key", "item")
    except TypeError:
        return False
    except ValueError:  # a compiled function may have no signature
        pass
    return True


async def perform(
    handler: OutboxHandler, key: object, item: object, caches: CacheBackends | None = None
) -> object:
    """Call a handler's function once, and return its result. A cancellation abandons a thread."""
    caches = caches or CacheBackends()
    integrations.note_async_queries()
    reset_in_children_of_context(signal.SIGTERM)
    try:
        if inspect.iscoroutinefunction(handler.function):
            result: object = handler.function(key, item)
        else:
            result = await _call_in_thread(handler, key, item, caches)
        # A lambda, or a decorator's wrapper, may return the coroutine of an async function too.
        if not inspect.isawaitable(result):
            return result
        try:
            with caches:
                return await result
        except Exception as error:
            integrations.note_async_failure(error)
            raise
    finally:
        integrations.replace_broken_async_connections()


async def _call_in_thread(
    handler: OutboxHandler, key: object, item: object, caches: CacheBackends
) -> object:
    """Call the function in a new thread.

    A reused thread would pass a failed attempt's thread-local data, such as an ORM's session with
    uncommitted rows, to the next item. It would also keep the process alive while a function hangs.
    """
    # An error travels as a value, because a future cannot carry every exception.
    future: Future[tuple[object, BaseException | None]] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            try:
                with caches:
                    result = handler.function(key, item)
            finally:
                integrations.close_connections()
        except BaseException as error:
            future.set_result((None, error))
        else:
            future.set_result((result, None))

    name = f"outbox {handler.method.__name__}"
    # The context is that of this attempt alone, and has its scope for Sentry. A start takes long
    # while other functions compute, which limits how many of a burst compete with the event loop.
    threading.Thread(target=copy_context().run, args=[run], name=name, daemon=True).start()
    result, error = await asyncio.wrap_future(future)
    if isinstance(error, Exception):
        raise error
    if error is not None:  # such as ``SystemExit``, which would end the event loop
        raise RuntimeError(f"the function raised {type(error).__name__}") from error
    return result
