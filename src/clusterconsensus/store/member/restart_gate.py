"""Keeps a member's first requests from seeing keys that expired while the cluster was stopped."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from typing import Any

from clusterconsensus.errors import ConsensusError
from clusterconsensus.participant import Participant
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.model.atomic_operations import Add, PutIf
from clusterconsensus.store.model.operations import Change, Delete, Put, Transaction
from clusterconsensus.store.replicated.leases import Kind

MAX_WAIT_SECONDS = 5.0
"""How long requests wait for the deletions. A huge backlog must not make a store unavailable."""

POLL_SECONDS = 0.005


def depend_on_keys(changes: Iterable[Change]) -> bool:
    """Return whether an expired key could affect the result of any of these changes."""
    return any(
        isinstance(each, Add | PutIf | Transaction | Delete)
        or (isinstance(each, Put) and each.want_previous)
        for each in changes
    )


async def _wait_while(condition: Callable[[], bool]) -> None:
    while condition():  # noqa: ASYNC110 - changes, snapshots and elections can all end the wait
        await asyncio.sleep(POLL_SECONDS)


class RestartGate:
    """A wait for the master to count a stop (T11), and to delete the keys that expired in it.

    It applies while ``state.may_have_expired_keys`` is set, and clears that flag.
    """

    def __init__(self, participant: Participant[Any], state: StoreState) -> None:
        self._participant = participant
        self._state = state
        self._queue = asyncio.Lock()
        """Lets only one request poll."""
        self._opens_at: float | None = None
        """When the wait ends at the latest; None until this member has caught up with a master."""

    async def open(self) -> None:
        """Wait without a request, so that a backlog of much later cannot delay the first one."""
        with contextlib.suppress(ConsensusError):
            await self._participant.wait_for_master()
            await self.wait(None, 4 * MAX_WAIT_SECONDS)

    async def wait(self, timeout: float | None, default_seconds: float) -> float | None:
        """Wait within a request's timeout, and return the timeout that is left for the request.

        The deletions get half of the timeout, so that a backlog makes no request fail.
        This raises no ``ConsensusError``: the request then fails with the error that suits it.
        """
        if not self._state.may_have_expired_keys:
            return timeout
        loop = asyncio.get_running_loop()
        seconds = default_seconds if timeout is None else timeout
        ends_at = loop.time() + seconds
        with contextlib.suppress(ConsensusError, TimeoutError):
            await self._participant.read(lambda _: None, timeout=seconds)
            async with asyncio.timeout((ends_at - loop.time()) / 2), self._queue:
                if self._state.may_have_expired_keys:
                    await self._until_deleted()
                    self._state.may_have_expired_keys = False
        return max(POLL_SECONDS, round(ends_at - loop.time(), 2))

    async def _until_deleted(self) -> None:
        state = self._state
        self._opens_at = self._opens_at or asyncio.get_running_loop().time() + MAX_WAIT_SECONDS
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(self._opens_at):
                await _wait_while(self._awaits_checkpoint)
                # An overdue lease gets the millisecond after its checkpoint as its deadline.
                due_ms = state.leases.now_ms(Kind.KEY) + 1
                await _wait_while(lambda: self._has_key_due_at(due_ms))

    def _has_key_due_at(self, due_ms: int) -> bool:
        earliest = self._state.leases.earliest_per_priority()
        return any(lease.kind is Kind.KEY and lease.deadline_ms <= due_ms for lease in earliest)

    def _awaits_checkpoint(self) -> bool:
        """Return whether the master has yet to log the key clock, or the age of an expired key."""
        driver = self._participant.client_access.driver()
        leases = self._state.leases
        if driver is None or leases.key_clock is None:
            return False
        if leases.key_clock.term < driver.replica.local.master_ballot.instance:
            return leases.has_expiring_keys()
        unix_ms = leases.key_clock.origin_ms + leases.now_ms(Kind.KEY)
        undated = leases.undated.values()
        return any(0 < lease.started_ms < unix_ms - 1000 * lease.ttl for lease in undated)
