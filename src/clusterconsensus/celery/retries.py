"""How the result backend and the schedulers wait for the end of an outage."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import TypeVar

from clusterconsensus.errors import ConsensusError
from clusterconsensus.store.caller.waiting import OUTAGE_RETRY_SECONDS, is_transient

ValueT = TypeVar("ValueT")

_log = logging.getLogger("clusterconsensus.celery")


def outlast_outage(request: Callable[[], ValueT]) -> ValueT:
    """Repeat an idempotent request until the store is available."""
    while True:
        try:
            return request()
        except ConsensusError as error:
            if not is_transient(error):
                raise
            _log.warning("the store is unavailable, so the request is repeated: %s", error)
        time.sleep(OUTAGE_RETRY_SECONDS)
