"""What a consumer records about the deliveries of an entry, so that only culprits are buried.

A claim counts as a *loss* until its consumer reports another end. A consumer that dies reports
nothing, so it records in advance whether its death would be the entry's fault. The next claim
buries an entry that is to blame and has had ``max_tries`` deliveries.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable

import msgspec
from msgspec.structs import replace

from clusterconsensus.errors import ConsensusError
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.caller.key_store import KeyStore
from clusterconsensus.store.caller.waiting import read_at_least
from clusterconsensus.store.model import layout
from clusterconsensus.store.model.layout import CONSUMER_LOST, Deliveries, Failure, QueueKeys
from clusterconsensus.store.model.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    KeyValue,
    Put,
    Range,
)

SUSPECT_LOSSES = 2
"""An entry is a suspect when it has lost this many consumers."""

MAX_EXCUSED = 20
"""The most losses of one entry that are attributed to others. It bounds a culprit's runs."""

MAX_EXAMINED = 1000
"""How many records of each queue are searched for other culprits."""

WRITE_SECONDS = 14.0
"""The longest wait for a write under a claim."""


class Charges:
    """The record of the entry ``name``, which was claimed under ``lease`` in revision ``token``."""

    def __init__(
        self, store: KeyStore, keys: QueueKeys, name: bytes, lease: Acquisition, token: int
    ) -> None:
        self.lease = lease
        self._store, self._token = store, token
        self._key, self._claim = keys.tries + name, keys.claims + name

    async def write(self, deliveries: Deliveries) -> bool:
        """Replace the record if the entry is still claimed; return False if the request failed."""
        is_mine = Compare(self._claim, CompareTarget.LEASE, CompareResult.EQUAL, self.lease.id)
        with contextlib.suppress(ConsensusError):
            timeout = min(self.lease.ttl / 2, WRITE_SECONDS)
            write = Put(self._key, deliveries.encode())
            await self._store.transaction([is_mine], [write], timeout=timeout)
            return True
        return False

    async def refund_outage(self, tries: int) -> None:
        """Take back the delivery number ``tries``, whose process has survived an outage."""

        def refund(record: KeyValue) -> bytes | None:
            if (known := layout.parse_deliveries(record)) is not None:
                # The entry may have another consumer by now, whose blame must stay.
                alone = known.alone if known.tries > tries else 0
                fewer = max(known.tries - 1, known.failed)
                return replace(known, tries=fewer, alone=alone).encode()
            is_dead = layout.parse_failure(record) is not None
            return None if is_dead else layout.refunded(record, layout.tries_of(record))

        await self._correct(refund)

    async def explain(self, tries: int, max_tries: int, error: str) -> None:
        """Give the dead letter an error, if the loss of the delivery number ``tries`` makes one."""

        def explained(record: KeyValue) -> bytes | None:
            failure, known = layout.parse_failure(record), layout.parse_deliveries(record)
            if known is not None and known.alone and known.tries >= max_tries:
                failure = Failure(known.tries, CONSUMER_LOST, known.host)
            if failure is None or (failure.tries, failure.error) != (tries, CONSUMER_LOST):
                return None
            return msgspec.json.encode(replace(failure, error=error))

        await self._correct(explained)

    async def _correct(self, change: Callable[[KeyValue], bytes | None]) -> None:
        """Change the record after the claim's end, at most once, when the store responds again."""
        await asyncio.wait([self.lease.end_soon()])
        with contextlib.suppress(ConsensusError):  # the loss then counts as a death
            while True:
                [found] = await read_at_least(self._store, [Range(self._key)], 0)
                if not found.kvs or (record := found.kvs[0]).create_revision > self._token:
                    return  # the entry is done, or was requeued
                if (value := change(record)) is None:
                    return
                same = Compare(
                    self._key, CompareTarget.MOD, CompareResult.EQUAL, record.mod_revision
                )
                if (await self._store.transaction([same], [Put(self._key, value)])).succeeded:
                    return


async def excused_losses(
    store: KeyStore, record: KeyValue, queues: Iterable[bytes], timeout: float | None
) -> int:
    """Return how many losses of an entry other entries may have caused, given its record.

    Those are the deaths of the culprits that were buried since its first delivery, and the first
    deaths of later suspects, whose guilt is still open.
    """
    first, excused = record.create_revision, 0
    ranges = [
        Range(keys.tries, keys.timers, MAX_EXAMINED, min_mod_revision=first)
        for keys in map(QueueKeys, queues)
    ]
    for found in await store.ask_all(ranges, timeout=timeout):
        for other in found.kvs:
            if (dead := layout.parse_failure(other)) and dead.error == CONSUMER_LOST:
                excused += dead.tries if dead.tries > SUSPECT_LOSSES else 0
            elif (live := layout.parse_deliveries(other)) and other.create_revision > first:
                losses = live.tries - live.failed - bool(live.host)  # a host may still run it
                excused += SUSPECT_LOSSES if losses >= SUSPECT_LOSSES else 0
    return min(excused, MAX_EXCUSED)
