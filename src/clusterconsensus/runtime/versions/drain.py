"""The steps with which a closing member preserves the acknowledged results (V4, V9).

A follower applies the entries that it has acknowledged, and checks its results. If all members stop
for a deploy, the next version would otherwise compute them again, and no running member could tell
that it differs. A master without a successor sends the checksum of its last results.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import msgspec

from clusterconsensus.consensus import events
from clusterconsensus.consensus.messages import Accept
from clusterconsensus.consensus.trust import LIBRARY_PROGRAM
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.versions.repair.acknowledged import check_acknowledged

WAIT_SECONDS = 0.5
"""The limit for each wait. A commit takes a round trip, and the results arrive with a heartbeat."""
POLL_SECONDS = 0.002


class Drain:
    """The last moments of one running member."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._local = host.parts.replica.local
        self._master = host.parts.replica.master
        self.is_active = False
        """Whether accepts must pass through ``without_entries``."""

    async def run(self) -> None:
        """Before the member closes, accept no more entries, and wait briefly to apply the last.

        A master then announces the checksum of its results, and a follower checks its own against
        it. Otherwise the next version of the program could compute other results unnoticed. The
        library's own states need none of this.
        """
        host = self._host
        local = self._local
        if local.program <= LIBRARY_PROGRAM:
            return
        if host.leader is not None:
            self.is_active = True  # the driver now strips the entries from incoming messages
            # A master holds back new submits.
            self._master.holding = local.leads
            await self._wait_for(self._has_last_results)
            # ``acknowledged`` has the checksum of the latest results that a master has
            # acknowledged. ``is_final`` marks it as saved at a clean stop. The mark is not set for
            # the results of an earlier master, which may have crashed.
            acknowledged = local.trust.acknowledged
            results_ballot = local.log.ballot_at(acknowledged.seq)
            if results_ballot in (None, local.master_ballot):
                local.trust.acknowledged = msgspec.structs.replace(acknowledged, is_final=True)
        if local.leads:
            await self._announce()
        if not check_acknowledged(host):
            await asyncio.sleep(0)  # lets the driver record the quarantine

    async def _wait_for(self, condition: Callable[[], bool]) -> None:
        """Poll, because no event covers all the causes."""
        deadline = self._host.clock() + WAIT_SECONDS
        while not condition() and self._host.clock() < deadline:
            self._host.wake()  # the core learns of applied entries in its next iteration
            await asyncio.sleep(POLL_SECONDS)

    def _has_last_results(self) -> bool:
        """Return whether the log is applied, and the master's checksum of its results has arrived.

        The master needs no such checksum, nor does a follower with the same code. A quarantined
        member applies nothing, and so has nothing to wait for.
        """
        local = self._local
        acknowledged = self._local.trust.acknowledged
        master_code = acknowledged.program, acknowledged.build.packages
        is_same_code = master_code == (local.program, local.build.packages)
        can_check_results = (
            local.leads
            or is_same_code
            or acknowledged.seq >= self._host.parts.applier.last_change_seq
        )
        return local.quarantined or (local.applied >= local.log.last_seq and can_check_results)

    async def _announce(self) -> None:
        """Send the commit and the last results, and wait briefly for the followers to respond.

        A follower whose log is still being probed is not waited for.
        """
        since = self._host.clock()
        master = self._master
        master.beat_soon()
        self._host.post(events.Tick())
        await self._wait_for(
            lambda: all(
                each.probing or each.contact_at >= since for each in master.progress.values()
            )
        )

    def without_entries(self, message: Accept) -> Accept:
        """Return a heartbeat that the master could have sent instead, with the same commit."""
        last = self._local.log.last
        previous = message.previous
        if last.ballot == message.ballot and last.seq < previous.seq:
            previous = last  # the master created that entry, so its log has it
        return msgspec.structs.replace(message, previous=previous, entries=())
