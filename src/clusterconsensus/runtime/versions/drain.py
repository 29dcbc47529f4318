"""The steps with which a closing member preserves the acknowledged results.

A follower applies the entries that it has acknowledged, and checks its results. If all members stop
for a deploy, the next version would otherwise compute them again, and no running member could tell
that it differs. A master without a successor sends the checksum of its last results.
"""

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
        it. Otherwise the next version of the program could compute other results unnoticed.
        """
        host = self._host
        local = self._local
        # ``program`` identifies the state machine's code; an application's has a higher number. The
        # library's own state machines compute the same results in every version.
        if local.program <= LIBRARY_PROGRAM:
            return
        if host.leader is not None:  # without a master, no commit or checksum can arrive
            self.is_active = True  # the driver now strips the entries from incoming messages
            host.update_core(events.DrainBegan())
            await self._wait_for(self._has_last_results)
            host.update_core(events.DrainEnded())
        if local.leads:
            await self._announce()
        # If the local results differ from the acknowledged ones, this quarantines the local state.
        if not check_acknowledged(host):
            await asyncio.sleep(0)  # lets the driver record the quarantine

    async def _wait_for(self, condition: Callable[[], bool]) -> None:
        """Poll, because no event covers all the causes."""
        deadline = self._host.clock() + WAIT_SECONDS
        while not condition() and self._host.clock() < deadline:
            self._host.wake()  # the core learns of applied entries in its next iteration
            await asyncio.sleep(POLL_SECONDS)

    def _has_last_results(self) -> bool:
        """Return whether a closing member has all that it needs to check its last results.

        It must have applied its whole log. A follower with other code than the master also needs
        the master's checksum of those results, to compare it with its own. Members with the
        master's code are exempt from that comparison. A quarantined member applies nothing, so it
        has nothing to wait for.
        """
        local = self._local
        # This is the latest checksum from a master, with its sequence and that master's code.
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
        """Send a closing master's last heartbeat, and wait briefly for the followers to respond.

        The heartbeat carries the commit position and the checksum of the results. The master does
        not wait for a follower that is ``probing``: the master has yet to learn where its log
        matches, for example after a broken connection. Such a follower may be down.
        """
        began = self._host.clock()
        self._host.update_core(events.HeartbeatRequested())
        self._host.post(events.Tick())  # the core sends a heartbeat that is due at its next tick
        await self._wait_for(
            lambda: all(
                follower.probing or follower.contact_at >= began
                for follower in self._master.progress.values()
            )
        )

    def without_entries(self, message: Accept) -> Accept:
        """Return a heartbeat that the master could have sent instead, with the same commit."""
        last = self._local.log.last
        previous = message.previous
        if last.ballot == message.ballot and last.seq < previous.seq:
            previous = last  # the master created that entry, so its log has it
        return msgspec.structs.replace(message, previous=previous, entries=())
