"""What the broker does when the store fails: wait, or raise an error that Celery knows."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

from celery import current_app
from kombu.exceptions import OperationalError

from clusterconsensus.celery.stores import get_store
from clusterconsensus.errors import ConsensusError, OutcomeUnknownError
from clusterconsensus.store.caller.waiting import OUTAGE_RETRY_SECONDS, is_transient, may_pass
from clusterconsensus.sync.base_store import call_blocking

logger = logging.getLogger("clusterconsensus.celery")

ValueT = TypeVar("ValueT")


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


async def outlast(attempt: Callable[[], Awaitable[ValueT]]) -> ValueT:
    """Repeat an attempt until it succeeds or fails permanently. Log only the first failure."""
    level = logging.WARNING
    while True:
        try:
            return await attempt()
        except ConsensusError as error:
            if not may_pass(error):
                raise
            logger.log(level, "the broker is waiting for the store: %s", error)
            level = logging.DEBUG
        await asyncio.sleep(OUTAGE_RETRY_SECONDS)
