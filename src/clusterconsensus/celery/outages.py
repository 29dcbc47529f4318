"""What the broker does when the store fails: wait, or raise an error that Celery knows."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from celery import current_app
from kombu.exceptions import OperationalError

from clusterconsensus.celery.stores import get_store
from clusterconsensus.errors import ConsensusError, OutcomeUnknownError
from clusterconsensus.store.caller.waiting import OUTAGE_RETRY_SECONDS, is_transient, may_pass
from clusterconsensus.sync.base_store import call_blocking
from clusterconsensus.sync.wrapper import bridge_of, wrapped

logger = logging.getLogger("clusterconsensus.celery")


class UnavailableError(OperationalError):
    """An outage in which nothing was sent, so that Kombu may reconnect and try again."""


def request(call: Callable[[], Any], *, is_idempotent: bool = True) -> Any:
    """Make a blocking call on the store, and raise its errors as ``OperationalError``.

    In a worker's task, wait for the end of an outage instead. Celery would otherwise drop the
    task's retry, or fail a successful task whose successor it could not send.
    """
    store, attempt = get_store(), call
    while True:
        try:
            return call_blocking(store, attempt)
        except ConsensusError as error:
            if not is_transient(error):
                raise OperationalError(str(error)) from error
            if isinstance(error, OutcomeUnknownError) and not is_idempotent:
                if current_app.current_worker_task is None:
                    raise OperationalError(f"the message may have been sent: {error}") from error
                can_resend = error.retryable and error.request is not None
                attempt = partial(store.retry, error) if can_resend else call
            elif current_app.current_worker_task is None:
                raise UnavailableError(str(error)) from error
            logger.warning("a task is waiting for the store: %s", error)
        time.sleep(OUTAGE_RETRY_SECONDS)


def in_loop(function: Callable[..., Any], *arguments: object, is_idempotent: bool = True) -> Any:
    """Await ``function(store, *arguments)`` in the store's event loop, as a ``request``."""
    work = partial(function, wrapped(get_store()), *arguments)
    return request(partial(bridge_of(get_store()).call, work), is_idempotent=is_idempotent)


async def outlast(attempt: Callable[[], Awaitable[Any]], fail: Callable[[Exception], None]) -> Any:
    """Repeat background work until it succeeds, or pass its permanent error to ``fail``."""
    level = logging.WARNING
    while True:
        try:
            return await attempt()
        except Exception as error:
            if not (isinstance(error, ConsensusError) and may_pass(error)):
                return fail(error)
            logger.log(level, "the broker is waiting for the store: %s", error)
            level = logging.DEBUG
        await asyncio.sleep(OUTAGE_RETRY_SECONDS)
