"""Calls on the adapter's store. If it fails, they wait, or raise an error that Celery knows."""

import logging
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from celery import current_app
from kombu.exceptions import OperationalError

from clusterconsensus import sync
from clusterconsensus.errors import ConsensusError, OutcomeUnknownError
from clusterconsensus.store.caller import waiting
from clusterconsensus.sync.base_store import call_blocking
from clusterconsensus.sync.wrapper import bridge_of, wrapped

logger = logging.getLogger("clusterconsensus.celery")

_store = sync.Store.from_env(lazy=True)


def get_store() -> sync.BaseStore[Any]:
    """Return the blocking store, which also works in a forked child.

    Its first request in each process reads the environment variables, and can therefore raise
    ``SettingsError``.
    """
    return _store


class UnavailableError(OperationalError):
    """An outage in which nothing was sent, so that Kombu may reconnect and try again."""


def request(call: Callable[[], Any], is_idempotent: bool = True, is_patient: bool = False) -> Any:
    """Make a blocking call on the store, and raise its errors as ``OperationalError``.

    With ``is_patient`` or in a worker's task, wait for the end of an outage, or for room in a
    full store. Celery would otherwise drop the task's retry, or the next step of its chain.
    """
    store, attempt = get_store(), call
    while True:
        try:
            return call_blocking(store, attempt)
        except ConsensusError as error:
            waits = is_patient or current_app.current_worker_task
            if not (waiting.may_pass(error) if waits else waiting.is_transient(error)):
                raise OperationalError(str(error)) from error
            unknown = error if isinstance(error, OutcomeUnknownError) else None
            if not waits:
                if unknown and not is_idempotent:
                    raise OperationalError(f"the message may have been sent: {error}") from error
                raise UnavailableError(str(error)) from error
            resends = not is_idempotent and error.retryable  # in its session, so at most once
            attempt = partial(store.retry, unknown) if unknown and resends else call
            logger.warning("a request is waiting for the store: %s", error)
        time.sleep(waiting.OUTAGE_RETRY_SECONDS)


def in_loop(function: Callable[..., Any], *arguments: object, is_idempotent: bool = True) -> Any:
    """Await ``function(store, *arguments)`` in the store's event loop, as a ``request``."""
    work = partial(function, wrapped(get_store()), *arguments)
    return request(partial(bridge_of(get_store()).call, work), is_idempotent=is_idempotent)


async def outlast(attempt: Callable[[], Awaitable[Any]], fail: Callable[[Exception], None]) -> Any:
    """Repeat background work until it succeeds, or pass its permanent error to ``fail``."""
    outage = waiting.Outage(logger, "the broker")
    while True:
        try:
            return await attempt()
        except Exception as error:
            if not await outage.pause_after(error):
                return fail(error)
