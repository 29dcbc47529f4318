"""What a consumer records about the deliveries of an entry, so that only culprits are buried.

A claim counts as a *loss* until its consumer reports another end. A consumer that dies reports
nothing, so it records in advance whether its death would be the entry's fault. The next claim
buries an entry that is to blame and has had ``max_tries`` deliveries.
"""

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
        """Prepare to update the count of tries of a queue entry that a consumer has claimed."""
        self.lease = lease
        """The lease under which the queue entry ``name`` is claimed."""
        self._store = store
        self._claim_revision = token
        """The revision of that claim."""
        self._record_key = keys.tries + name
        """The key of the entry's record, which counts its deliveries or holds its failure."""
        self._claim_key = keys.claims + name
        """The key that exists while the entry is claimed."""

    async def write(self, deliveries: Deliveries) -> bool:
        """Store ``deliveries`` as the entry's count of tries, if this lease still has the claim.

        Returns whether the request was completed, even if it found the claim gone and wrote
        nothing. False means that the request failed.
        """
        is_still_claimed = Compare(
            self._claim_key, CompareTarget.LEASE, CompareResult.EQUAL, self.lease.id
        )
        with contextlib.suppress(ConsensusError):
            timeout = min(self.lease.ttl / 2, WRITE_SECONDS)
            write = Put(self._record_key, deliveries.encode())
            await self._store.transaction([is_still_claimed], [write], timeout=timeout)
            return True
        return False

    async def refund_outage(self, tries: int) -> None:
        """Take back the entry's delivery number ``tries``, because a store outage has ended it.

        An outage is not the entry's fault, so it must not use up one of its tries.
        """

        def refund(record: KeyValue) -> bytes | None:
            """Return the record's value with one try less, or None if it holds a ``Failure``."""
            if (deliveries := layout.parse_deliveries(record)) is not None:
                # ``alone`` is 1 if the entry is to blame for losing its consumer, usually because
                # it ran alone. Here the outage is to blame, so clear the flag, unless it belongs to
                # a later delivery.
                was_delivered_again = deliveries.tries > tries
                blame_flag = deliveries.alone if was_delivered_again else 0
                # The count never falls below the tries that consumers have reported as failed.
                fewer_tries = max(deliveries.tries - 1, deliveries.failed)
                return replace(deliveries, tries=fewer_tries, alone=blame_flag).encode()
            # Otherwise the record is a dead letter's failure, which stays as it is, or a plain
            # count of tries, which is lowered.
            is_dead = layout.parse_failure(record) is not None
            return None if is_dead else layout.refunded(record, layout.tries_of(record))

        await self._release_and_rewrite(refund)

    async def explain(self, tries: int, max_tries: int, error: str) -> None:
        """Record why a consumer has lost its lease, if that makes its queue entry a dead letter.

        ``tries`` is the number of the interrupted try. The dead letter then shows ``error`` instead
        of the generic text ``CONSUMER_LOST``.
        """

        def explained(record: KeyValue) -> bytes | None:
            """Return the record's value with ``error``, or None if this try is not the last."""
            failure = layout.parse_failure(record)
            deliveries = layout.parse_deliveries(record)
            # A record of deliveries means that the entry is not a dead letter yet. It is about to
            # become one if it is blamed for the loss (``alone``) and has no try left.
            if deliveries is not None and deliveries.alone and deliveries.tries >= max_tries:
                failure = Failure(deliveries.tries, CONSUMER_LOST, deliveries.host)
            # Replace only the generic error, and only that of this try.
            if failure is None or (failure.tries, failure.error) != (tries, CONSUMER_LOST):
                return None
            return msgspec.json.encode(replace(failure, error=error))

        await self._release_and_rewrite(explained)

    async def _release_and_rewrite(self, new_value_of: Callable[[KeyValue], bytes | None]) -> None:
        """End the claim on the entry, and then correct its record with a compare-and-set.

        The record counts the entry's tries. ``new_value_of`` returns its new value, or None to keep
        it. If the store is unavailable, the read waits until it is back.
        """
        await asyncio.wait([self.lease.end_soon()])
        with contextlib.suppress(ConsensusError):  # the try then counts as a consumer's death
            while True:
                # ``read_at_least`` retries during an outage. Revision 0 makes it linearizable.
                [found] = await read_at_least(self._store, [Range(self._record_key)], revision=0)
                if not found.kvs or (record := found.kvs[0]).create_revision > self._claim_revision:
                    return  # this try is no longer counted: the record is gone, or is a new one
                if (value := new_value_of(record)) is None:
                    return
                is_unchanged = Compare(
                    self._record_key, CompareTarget.MOD, CompareResult.EQUAL, record.mod_revision
                )
                write = Put(self._record_key, value)
                if (await self._store.transaction([is_unchanged], [write])).succeeded:
                    return


async def excused_losses(
    store: KeyStore, record: KeyValue, queues: Iterable[bytes], timeout: float | None
) -> int:
    """Return how many deaths of an entry's consumers may be the fault of other entries.

    When a process dies, every entry that it was running loses its consumer, even an innocent one.
    So ``queues`` are searched for other entries that may have killed consumers since this entry's
    first delivery. ``record`` is the key that counts this entry's tries.
    """
    first_delivery_revision = record.create_revision
    excused = 0
    # Read the records that have changed since then. A queue's timers have the same prefix, but sort
    # after all records, and so end the range.
    ranges = [
        Range(
            key=keys.tries,
            range_end=keys.timers,
            limit=MAX_EXAMINED,
            min_mod_revision=first_delivery_revision,
        )
        for keys in map(QueueKeys, queues)
    ]
    for queue_records in await store.ask_all(ranges, timeout=timeout):
        for other in queue_records.kvs:
            excused += _losses_explained_by(other, first_delivery_revision)
    return min(excused, MAX_EXCUSED)


def _losses_explained_by(other: KeyValue, first_delivery_revision: int) -> int:
    """Return how many of an entry's lost consumers may have been killed by another entry.

    ``other`` is the record that counts the tries of that other entry. The entry in question was
    first delivered in ``first_delivery_revision``.
    """
    if (dead := layout.parse_failure(other)) and dead.error == CONSUMER_LOST:
        # The other entry was dead-lettered for losing consumers. An entry runs alone only after
        # ``SUSPECT_LOSSES`` losses, so it counts as a culprit only if it had more tries. Each of
        # them may then have killed a consumer.
        return dead.tries if dead.tries > SUSPECT_LOSSES else 0
    is_newer = other.create_revision > first_delivery_revision
    if (live := layout.parse_deliveries(other)) and is_newer:
        # The other entry is still queued, so its guilt is open. If it is a suspect, count only the
        # losses that made it one. It must be newer, so two suspects never excuse each other.
        # A try was lost unless it was reported as failed, or a host may still run it.
        running_tries = 1 if live.host else 0
        losses = live.tries - live.failed - running_tries
        return SUSPECT_LOSSES if losses >= SUSPECT_LOSSES else 0
    return 0
