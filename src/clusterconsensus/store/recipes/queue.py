"""A queue that loses nothing when a consumer dies.

An entry stands under ``entries/`` until it is done. Whoever takes it puts a key with its name under
``claims/``, on a lease: if the consumer dies the claim goes, and the entry is free again. How often
it was taken is the version of its key under ``tries/``. Each step is one transaction.
"""

from __future__ import annotations

from types import TracebackType
from typing import TYPE_CHECKING

import msgspec

from clusterconsensus.store.errors import CompactedError, LeaseLostError, LeaseNotFoundError
from clusterconsensus.store.keys import Text, encoded, prefix_range
from clusterconsensus.store.lease import Lease
from clusterconsensus.store.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    Delete,
    KeyValue,
    Operation,
    Put,
    Range,
    RangeResult,
    Transaction,
    TransactionResult,
)
from clusterconsensus.store.recipes.lease_guard import Guarded

if TYPE_CHECKING:
    from clusterconsensus.store.api import BaseStore

LOOK_AT = 32
"""Entries that a consumer looks at to find a free one; twice as many if all are taken."""


_PARTS = frozenset((b"entries", b"claims", b"tries", b"dead"))
"""Of a queue's keys."""


class Queue:
    """
    ::

        await store.queue("mails").put(b"...")

        async with store.queue("mails").take() as mail:
            send(mail.value)          # back in the queue if this fails, or the host dies

    An entry is taken once at a time. It may be taken again after a consumer was lost, so that what
    is done with it should bear being done twice; ``token`` is higher at each taking.

    Arguments:
        verbs: The store.
        name: The queue's name.
        ttl: How long after its consumer was last heard an entry is free again.
        max_tries: An entry that was taken so often without success goes to ``dead``.
    """

    def __init__(self, verbs: BaseStore, name: Text, ttl: float = 30.0, max_tries: int = 5) -> None:
        if max_tries < 1:
            raise ValueError(f"an entry is tried at least once, not {max_tries} times")
        taken = _PARTS.intersection(encoded(name).split(b"/")[1:])
        if taken:
            raise ValueError(
                f"a queue cannot be called {encoded(name).decode()!r}: what ends in "
                f"'/{min(taken).decode()}' is a part of another one"
            )
        self._verbs = verbs
        self._ttl = ttl
        self._max_tries = max_tries
        top = b"queue/" + encoded(name) + b"/"
        self.entries, self.claims, self.tries, self.graves = (
            top + part for part in (b"entries/", b"claims/", b"tries/", b"dead/")
        )

    async def put(self, value: Text, *, priority: int = 100) -> None:
        """Add an entry; a lower ``priority`` (0 to 999) is taken first, equal ones in order."""
        if type(priority) is not int or not 0 <= priority <= 999:
            raise ValueError(f"a priority is a whole number from 0 to 999, not {priority!r:.80}")
        # The store's revision orders entries that come one after the other; those that come at the
        # same time have no order anyway.
        now = await self._verbs.ask(Range(self.entries, count_only=True))
        name = f"{priority:03}/{now.revision:016x}-{self._verbs.chance.getrandbits(64):016x}"
        await self._verbs.put(self.entries + name.encode(), value)

    def take(self) -> Taking:
        """Wait for a free entry, and hold it for as long as the ``async with`` lasts."""
        return Taking(self)

    async def size(self) -> int:
        """How many entries are not done, taken or not."""
        return (await self._verbs.ask(_count(self.entries))).count

    async def dead(self) -> list[bytes]:
        """The values of entries that were given up."""
        return [kv.value for kv in (await self._verbs.range(self.graves)).kvs]

    async def revive(self) -> int:
        """Put all that were given up back into the queue; returns how many."""
        found = (await self._verbs.range(self.graves)).kvs
        for kv in found:
            name = kv.key[len(self.graves) :]
            still = Compare(kv.key, CompareTarget.MOD, CompareResult.EQUAL, kv.mod_revision)
            await self._verbs.transaction(
                [still],
                [Delete(kv.key), Delete(self.tries + name), Put(self.entries + name, kv.value)],
            )
        return len(found)

    # -- what a taking does

    async def _claim(self, lease: Lease) -> Entry:
        """Claim a free entry; wait until there is one."""
        was_beaten = False
        while True:
            free, revision = await self._free()
            if not free:
                await self._change_after(revision)
                continue
            # Who was beaten to the first one does not run for the next one with all the others.
            equal = [kv for kv in free if _priority(kv) == _priority(free[0])]
            kv = self._verbs.chance.choice(equal) if was_beaten else free[0]
            entry = await self._try_to_claim(kv, lease)
            if entry is not None:
                return entry
            was_beaten = True

    async def _free(self) -> tuple[list[KeyValue], int]:
        """Some entries that nobody has, the first ones first, and the revision of that view."""
        limit = LOOK_AT
        while True:
            entries, claims = await self._verbs.ask_all(
                [
                    msgspec.structs.replace(prefix_range(self.entries), limit=limit),
                    msgspec.structs.replace(prefix_range(self.claims), keys_only=True),
                ]
            )
            taken = {kv.key[len(self.claims) :] for kv in claims.kvs}
            free = [kv for kv in entries.kvs if kv.key[len(self.entries) :] not in taken]
            if free or not entries.more:
                return free, entries.revision
            limit *= 2

    async def _change_after(self, revision: int) -> None:
        """Wait until an entry comes, or a claim goes."""
        top = self.entries[: -len(b"entries/")]
        watch = self._verbs.watch(top, prefix=True, revision=revision + 1)
        try:
            async for _, events in watch:
                for event in events:
                    if event.kv.key.startswith(self.claims if event.deleted else self.entries):
                        return
        except CompactedError:
            pass  # a snapshot took the place of the history: whoever waits looks again
        finally:
            await watch.aclose()

    async def _try_to_claim(self, kv: KeyValue, lease: Lease) -> Entry | None:
        """Claim one entry, or bury it if it was tried too often; None if that came to nothing."""
        name = kv.key[len(self.entries) :]
        is_there = Compare(kv.key, CompareTarget.MOD, CompareResult.EQUAL, kv.mod_revision)
        is_free = Compare(self.claims + name, CompareTarget.CREATE, CompareResult.EQUAL, 0)
        tired = Compare(
            self.tries + name, CompareTarget.VERSION, CompareResult.GREATER, self._max_tries - 1
        )
        bury: list[Operation] = [
            Delete(kv.key),
            Delete(self.tries + name),
            Put(self.graves + name, kv.value),
        ]
        claim: list[Operation] = [
            Put(self.claims + name, b"", lease.id),
            Put(self.tries + name),
            Range(self.tries + name),
        ]
        result = await self._verbs.transaction(
            [is_there, is_free], [Transaction((tired,), tuple(bury), tuple(claim))]
        )
        if not result.succeeded:
            return None
        nested = result.responses[0]
        assert isinstance(nested, TransactionResult)
        if nested.succeeded:
            return None
        tries = nested.responses[-1]
        assert isinstance(tries, RangeResult)
        return Entry(name, kv.value, tries.kvs[0].version, result.revision, lease)

    async def _finish(self, entry: Entry) -> None:
        """Remove an entry, if it is still this consumer's."""
        mine = Compare(
            self.claims + entry.name, CompareTarget.CREATE, CompareResult.EQUAL, entry.token
        )
        result = await self._verbs.transaction(
            [mine],
            [Delete(top + entry.name) for top in (self.entries, self.tries, self.claims)],
        )
        if not result.succeeded:
            raise LeaseLostError("the entry was lost before it was done; it is free again")


class Entry:
    """An entry that was taken."""

    __slots__ = ("_lease", "name", "token", "tries", "value")

    def __init__(self, name: bytes, value: bytes, tries: int, token: int, lease: Lease) -> None:
        self.name = name
        self.value = value
        self.tries = tries
        """How often it was taken, this time included."""
        self.token = token
        """A number that is higher each time it is taken: a fencing token."""
        self._lease = lease

    @property
    def held(self) -> bool:
        """Whether nobody else can have it now."""
        return self._lease.alive


class Taking:
    """``Queue.take``: done at the end of its body, back in the queue if that raises."""

    def __init__(self, queue: Queue) -> None:
        self._queue = queue
        self._lease: Lease
        self._guard: Guarded
        self._entry: Entry | None = None

    async def __aenter__(self) -> Entry:
        verbs = self._queue._verbs
        while self._entry is None:
            lease = self._lease = Lease(verbs, self._queue._ttl)
            await lease.start()
            try:
                with Guarded(lease):
                    self._entry = await self._queue._claim(lease)
                lease.check()
            except (LeaseLostError, LeaseNotFoundError):  # as by who was frozen: begin again
                self._entry = None
                verbs.spawn(lease.end())
            except BaseException:
                verbs.spawn(lease.end())
                raise
        self._guard = Guarded(self._lease)
        self._guard.__enter__()
        return self._entry

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            self._guard.__exit__(kind, error, traceback)
            if error is None and self._entry is not None:
                await self._queue._finish(self._entry)
        finally:
            self._queue._verbs.spawn(self._lease.end())


def _priority(entry: KeyValue) -> bytes:
    return entry.key.rpartition(b"/")[0]


def _count(prefix: bytes) -> Range:
    return msgspec.structs.replace(prefix_range(prefix), count_only=True)
