"""Keeps a member's requests from seeing keys that expired while the cluster was stopped.

The master deletes those keys in batches, which takes long if there are many. Meanwhile a request
deletes the expired keys of its own ranges. If those are too many, it waits for the master.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, islice
from typing import Any

from clusterconsensus.errors import (
    ConsensusError,
    DivergedError,
    NoMasterError,
    NotAppliedError,
    OutcomeUnknownError,
    OverloadedError,
    ReadFailedError,
)
from clusterconsensus.participant import Participant
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.model.atomic_operations import Add, AppendMany, PutIf
from clusterconsensus.store.model.keys import key_bounds
from clusterconsensus.store.model.operations import (
    Change,
    Compare,
    Delete,
    Put,
    Range,
    RevokeLease,
    Transaction,
)
from clusterconsensus.store.model.validation import walk
from clusterconsensus.store.replicated.leases import Kind, LeaseRecord

MAX_EXAMINED_KEYS = 20_000
MAX_REVOKED_LEASES = 256
"""A request with more keys in its ranges, or with more expired ones, waits for the master."""

POLL_SECONDS = 0.005
RETRY_SECONDS = 0.1

_BACKLOG = (
    "the request timed out while the store was deleting the keys that expired during its stop; "
    "try again later"
)


def ranges_read_by(requests: Iterable[Change | Range]) -> list[Range]:
    """Return the ranges in which an expired key could affect the result of any of these requests.

    A cache's entries have deadlines of their own, which its changes check.
    """
    ranges = []
    parts = (walk(each) if isinstance(each, Transaction) else [each] for each in requests)
    for part in chain.from_iterable(parts):
        match part:
            case Range() | Compare() | Delete():
                ranges.append(Range(part.key, part.range_end))
            case Add() | PutIf():
                ranges.append(Range(part.key))
            case Put() if part.want_previous or part.ignore_value or part.ignore_lease:
                ranges.append(Range(part.key))
            case AppendMany():
                ranges += (Range(key) for key, _ in part.revisions)
    return ranges


def may_have_ttl(state: StoreState, ranges: Sequence[Range]) -> bool:
    """Return whether some ranges may hold a key with a ``ttl``. Only a master knows its age."""
    if not state.leases.has_expiring_keys():
        return False
    leases = _leases_in(state, ranges)
    return leases is None or any(lease.kind is Kind.KEY for lease in leases)


def _leases_in(state: StoreState, ranges: Sequence[Range]) -> Iterable[LeaseRecord] | None:
    """Return the leases of the keys in some ranges; None if there are too many keys."""
    keys = state.space.keys
    in_ranges = chain.from_iterable(keys.values(*key_bounds(each)) for each in ranges)
    entries = list(islice(in_ranges, MAX_EXAMINED_KEYS + 1))
    if len(entries) > MAX_EXAMINED_KEYS:
        return None
    return (state.leases[kv.lease] for kv in entries if kv.lease)


async def _wait_while(condition: Callable[[], bool]) -> None:
    while condition():  # noqa: ASYNC110 - changes, snapshots and elections can all end the wait
        await asyncio.sleep(POLL_SECONDS)


class RestartGate:
    """A wait for the master to count a stop, and for the deletion of the keys that expired in it.

    It applies while ``state.may_have_expired_keys`` is set, and clears that flag.
    """

    def __init__(self, participant: Participant[Any], state: StoreState) -> None:
        self._participant = participant
        self._state = state
        self._queue = asyncio.Lock()
        """Lets only one request poll for the end of all deletions."""

    async def open(self) -> None:
        """Wait without a request, so that a backlog of much later cannot delay the first one."""
        with contextlib.suppress(ConsensusError):
            while self._state.may_have_expired_keys:
                await self._participant.wait_for_master()
                try:
                    await self._participant.read(lambda _: None)
                except ReadFailedError, DivergedError:
                    await asyncio.sleep(RETRY_SECONDS)
                else:
                    await self._until_all_deleted()

    async def before_read(self, ranges: Sequence[Range], timeout: float | None) -> float:
        """Wait until some ranges have no expired key, and return the rest of the read's timeout.

        Raises:
            ConsensusError: as for ``Participant.read``.
        """
        seconds = self._participant.settings.read_timeout_seconds if timeout is None else timeout
        try:
            return await self._wait(ranges, seconds)
        except TimeoutError:
            raise ReadFailedError(_BACKLOG) from None

    async def before_changes(
        self, changes: Iterable[Change], timeout: float | None
    ) -> float | None:
        """Like ``before_read``, for the keys on which some changes depend.

        Raises:
            NotAppliedError: the wait timed out.
        """
        if not (ranges := ranges_read_by(changes)):
            return timeout
        seconds = self._participant.settings.submit_timeout_seconds if timeout is None else timeout
        try:
            return await self._wait(ranges, seconds)
        except ReadFailedError as error:
            raise NoMasterError(f"the change was not sent: {error}") from None
        except TimeoutError:
            raise OverloadedError(_BACKLOG) from None

    async def _wait(self, ranges: Sequence[Range], seconds: float) -> float:
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + seconds
        await self._participant.read(lambda _: None, timeout=seconds)
        async with asyncio.timeout_at(ends_at):
            await self._clear(ranges)
        return max(POLL_SECONDS, round(ends_at - loop.time(), 2))

    async def _clear(self, ranges: Sequence[Range]) -> None:
        """Delete the expired keys of some ranges, or wait for the master to delete all."""
        participant = self._participant
        await _wait_while(self._awaits_key_clock)
        while self._state.may_have_expired_keys:
            # As a query, the search gets a time slice.
            expired = await participant.read(
                lambda _: self._expired_in(ranges), consistency="local"
            )
            if expired is None:
                await self._until_all_deleted()
            elif expired:
                await self._revoke(expired)
                await asyncio.sleep(POLL_SECONDS)
            else:
                return

    async def _revoke(self, leases: list[LeaseRecord]) -> None:
        """Try to end the leases that have a deadline. The others must first get it."""
        dated = (lease for lease in leases if lease.deadline_ms)
        if changes := [RevokeLease(lease.id, lease.renewals, lease.granted) for lease in dated]:
            with contextlib.suppress(NotAppliedError, OutcomeUnknownError):
                await self._participant.submit_all(changes)

    def _expired_in(self, ranges: Sequence[Range]) -> list[LeaseRecord] | None:
        """Return the leases of the expired keys in some ranges; None if there are too many."""
        if (leases := _leases_in(self._state, ranges)) is None:
            return None
        expired = list(islice(filter(self._has_expired, leases), MAX_REVOKED_LEASES + 1))
        return None if len(expired) > MAX_REVOKED_LEASES else expired

    def _has_expired(self, lease: LeaseRecord) -> bool:
        """Return whether a lease is that of a key, and had run out at the latest checkpoint.

        Without a deadline that is only likely, because ``origin_ms`` is an upper bound.
        """
        leases = self._state.leases
        now_ms = leases.now_ms(Kind.KEY)
        if lease.deadline_ms:
            # An overdue lease gets the millisecond after its checkpoint as its deadline.
            return lease.kind is Kind.KEY and lease.deadline_ms <= now_ms + 1
        if leases.key_clock is None:
            return False
        return 0 < lease.started_ms < leases.key_clock.origin_ms + now_ms - 1000 * lease.ttl

    async def _until_all_deleted(self) -> None:
        state = self._state
        async with self._queue:
            if not state.may_have_expired_keys:
                return
            await _wait_while(self._awaits_checkpoint)
            due_ms = state.leases.now_ms(Kind.KEY) + 1  # keys that expire later must not prolong it
            await _wait_while(lambda: self._has_key_due_at(due_ms))
            state.may_have_expired_keys = False

    def _has_key_due_at(self, due_ms: int) -> bool:
        earliest = self._state.leases.earliest_per_priority()
        return any(lease.kind is Kind.KEY and lease.deadline_ms <= due_ms for lease in earliest)

    def _awaits_key_clock(self) -> bool:
        """Return whether keys can expire, and the master has yet to log the key clock."""
        driver = self._participant.client_access.driver()
        leases = self._state.leases
        if driver is None or leases.key_clock is None:
            return False
        is_outdated = leases.key_clock.term < driver.replica.local.master_ballot.instance
        return is_outdated and leases.has_expiring_keys()

    def _awaits_checkpoint(self) -> bool:
        """Return whether the master has yet to log the key clock, or the age of an expired key."""
        undated = self._state.leases.undated.values()
        return self._awaits_key_clock() or any(map(self._has_expired, undated))
