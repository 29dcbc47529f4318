"""Lets a closing follower apply the entries that it has acknowledged (V4).

Their callers may have the master's results. If all members stop for a deploy, the next version
would otherwise compute them again, and no running member could tell that it differs.
"""

from __future__ import annotations

import asyncio

import msgspec

from clusterconsensus.consensus.messages import Accept
from clusterconsensus.consensus.trust import LIBRARY_PROGRAM
from clusterconsensus.consensus.types import ITSELF, Position
from clusterconsensus.runtime.host import Host

WAIT_SECONDS = 0.5
"""How long a follower waits for the commit of its last entries, which takes a round trip."""
POLL_SECONDS = 0.002


class Drain:
    """The last moments of one running member."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._local = host.parts.replica.local
        self.is_active = False
        """Whether accepts must pass through ``without_entries``."""

    async def run(self) -> None:
        """Accept no more entries, and wait briefly until the log is applied to its end."""
        host, local = self._host, self._local
        if local.program <= LIBRARY_PROGRAM or host.leader is None:
            return
        self.is_active = True
        deadline = host.clock() + WAIT_SECONDS
        while (  # noqa: ASYNC110 - no event covers all of these
            host.leader != ITSELF
            and not local.quarantined
            and host.parts.applier.applied < local.log.last_seq
            and host.clock() < deadline
        ):
            await asyncio.sleep(POLL_SECONDS)
        if host.leader == ITSELF:
            self._announce_commit()

    def _announce_commit(self) -> None:
        """Send the commit notice that a master without a successor may still be holding (R7)."""
        local = self._local
        ballot = local.log.ballot_at(local.commit)
        if local.leads and ballot is not None:
            last = Position(ballot, local.commit)
            master = self._host.parts.replica.master
            notice = Accept(local.promised, last, (), local.commit, 0, master.rules_level())
            for name in master.progress:
                self._host.messenger.send(name, notice)

    def without_entries(self, message: Accept) -> Accept:
        """Return a heartbeat that the master could have sent instead, with the same commit."""
        last, previous = self._local.log.last, message.previous
        if last.ballot == message.ballot and last.seq < previous.seq:
            previous = last  # the master created that entry, so its log has it
        return msgspec.structs.replace(message, previous=previous, entries=())
