"""Health probes for Kubernetes and load balancers: ``/livez`` and ``/readyz``.

* A member is alive unless it must be restarted. It stays alive without a master, without a majority
  or with a full disk: a restart would not help, and would take one more member offline.
* A member is ready if a majority has just responded and the member has every change that was
  acknowledged before the probe. This costs one linearizable read, which all probes within
  ``TOGETHER_SECONDS`` share.
"""

import asyncio
import math
from collections.abc import Sequence

from clusterconsensus.admin.administered import AdministeredParticipant
from clusterconsensus.errors import ConsensusError, ParticipantClosedError
from clusterconsensus.monitoring.health import why_not_alive, why_not_ready

READY_SECONDS = 0.8
"""The timeout of a readiness check. Even with ``TOGETHER_SECONDS`` added, it is below Kubernetes'
default probe timeout of one second.
"""
TOGETHER_SECONDS = 0.1
"""The minimum interval between readiness checks. Probes in between wait for the next check."""


def alive(participants: Sequence[AdministeredParticipant]) -> list[str]:
    """Return one line for each participant that must be restarted, with the reason.

    A participant that has not started yet counts as alive, because it may be replaying a long log.
    """
    found = []
    for participant in participants:
        try:
            why = why_not_alive(participant.status())
        except ParticipantClosedError:
            continue
        if why:
            found.append(f"{participant.cluster}/{participant.member.id}: {why}")
    return found


class Readiness:
    """Checks readiness. Concurrent probes share one check, which bounds the load on the cluster."""

    def __init__(self, participants: Sequence[AdministeredParticipant]) -> None:
        self._participants = participants
        self._next: asyncio.Task[list[str]] | None = None
        """The next check. All probes that arrive before it starts receive its result."""
        self._running: set[asyncio.Task[list[str]]] = set()
        self._began_at = -math.inf

    async def why_not(self) -> list[str]:
        """Return one line for each participant that cannot serve requests, with the reason."""
        if self._next is None:
            self._next = asyncio.get_running_loop().create_task(self._check())
            self._running.add(self._next)
            self._next.add_done_callback(self._running.discard)
        return await asyncio.shield(self._next)

    async def _check(self) -> list[str]:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(self._began_at + TOGETHER_SECONDS - loop.time())
        self._next = None
        self._began_at = loop.time()
        found = await asyncio.gather(*map(_why_not, self._participants))
        return [why for why in found if why]

    async def stop(self) -> None:
        """Cancel the pending checks and wait for them to end."""
        self._next = None
        for task in self._running:
            task.cancel()
        if self._running:
            await asyncio.wait(self._running)


async def _why_not(participant: AdministeredParticipant) -> str:
    try:
        why = why_not_ready(participant.status())
        if not why:
            await participant.ping_master(READY_SECONDS)
    except ConsensusError as error:
        why = str(error)
    return f"{participant.cluster}/{participant.member.id}: {why}" if why else ""
