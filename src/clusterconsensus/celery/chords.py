"""The state of a chord in the store, and the choice of the worker that sends its callback.

A chord is open while its *head* key exists. All other keys are attached to the head's lease, and
have its id in their names. So one change renews or removes them all, a part that runs again after
the end writes nothing, and a chord that is applied again under the same id starts empty.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from clusterconsensus.celery.stores import get_store, request
from clusterconsensus.errors import ConsensusError
from clusterconsensus.store import KeyValue, LeaseNotFoundError
from clusterconsensus.store.model.layout import end_of_directory, written_in
from clusterconsensus.store.model.operations import Put, Range, RenewLease, RevokeLease
from clusterconsensus.sync.wrapper import bridge_of, wrapped

COLLECTING, SENDING = b"collecting", b"sending"
"""The values of a head."""

TAKEOVER_SECONDS = 5.0
"""The time in which a sender that has lost its lock in an outage can still close the chord."""


class Chord:
    """The keys of one chord. Every method is idempotent, and only ``open`` affects a closed one."""

    def __init__(self, key: bytes) -> None:
        self._store, self._key = get_store(), key

    def open(self, ttl: float) -> None:
        """Start to collect parts. The chord expires if none is recorded for ``ttl`` seconds."""
        while (head := self._store.entry(self._key)) is None or head.value == SENDING:
            revision = head.mod_revision if head else 0
            self._store.put_if(self._key, COLLECTING, revision=revision, ttl=ttl)

    def record(self, name: str, value: bytes = b"") -> KeyValue | None:
        """Keep the first value for a name. Return the head if all parts have now been recorded.

        The chord expects as many names below ``parts/`` as the value of ``size`` says, and one more
        for each name below ``added/``.
        """
        if (head := self._store.entry(self._key)) is None:
            return None
        key, counted = _key(head, name), (_key(head, "parts/"), _key(head, "added/"))
        reads = [Range(each, end_of_directory(each), count_only=True) for each in counted]
        reads.append(Range(_key(head, "size")))
        try:
            put = Put(key, value, head.lease)
            done: Any = self._store.transaction([written_in(key, 0)], [put, *reads], reads)
        except LeaseNotFoundError:
            return None
        self._change(RenewLease(head.lease))
        *_, parts, added, size = done.responses
        return head if size.kvs and parts.count >= int(size.kvs[0].value) + added.count else None

    def finish(self, head: KeyValue, send: Callable[..., Any], on_sent: Callable[[], Any]) -> None:
        """Pass all that was recorded to ``send`` and close the chord, unless another worker does.

        A worker that finds another one sending must wait: if it acknowledged its message and the
        sender died, no message would be left to send the callback.
        """
        lock = self._store.lock(self._key)
        request(lock.acquire, is_patient=True)
        try:
            if recorded := request(lambda: self._begin_sending(head), is_patient=True):
                send(recorded)
                try:
                    on_sent()
                finally:
                    request(lambda: self._change(RevokeLease(head.lease)), is_patient=True)
        finally:
            with suppress(ConsensusError):  # the lock then expires
                lock.release()

    def _begin_sending(self, complete: KeyValue) -> dict[str, bytes] | None:
        """Mark the head, and return the records, oldest first. Return None if it was closed."""
        prefix = _key(complete, "")
        while (head := self._store.entry(self._key)) and head.lease == complete.lease:
            if head.value == SENDING:
                time.sleep(TAKEOVER_SECONDS)
            kvs = sorted(self._store.range(prefix).kvs, key=lambda kv: kv.create_revision)
            mark = Put(self._key, SENDING, head.lease)
            if self._store.transaction([written_in(head.key, head.mod_revision)], [mark]).succeeded:
                return {kv.key.removeprefix(prefix).decode(): kv.value for kv in kvs}
        return None

    def _change(self, change: RenewLease | RevokeLease) -> None:
        with suppress(LeaseNotFoundError):
            bridge_of(self._store).call(lambda: wrapped(self._store).change(change))


def _key(head: KeyValue, name: str) -> bytes:
    return head.key + f"/{head.lease:x}/{name}".encode()
