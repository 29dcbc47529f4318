"""Probes, for Kubernetes and for load balancers: ``/livez`` and ``/readyz``.

* Alive is whoever need not be started anew. Without a master, without a majority, with a full disk
  a member is alive: a new start would make nothing better, and take one more member away.
* Ready is whoever can serve now: a majority has just answered, and this member holds all that had
  been acknowledged before the probe. That is the proof of a linearizable read, and costs as much,
  once for all probes within ``TOGETHER_SECONDS``.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from typing import Any

from clusterconsensus.errors import ConsensusError, ParticipantClosedError
from clusterconsensus.monitoring.health import why_not_alive, why_not_ready
from clusterconsensus.participant import Participant

READY_SECONDS = 0.8
"""How long a majority may take; with ``TOGETHER_SECONDS`` it is below the second that Kubernetes
waits for a probe by default."""
TOGETHER_SECONDS = 0.1
"""No majority is asked again before this has passed; who probes meanwhile waits for it."""


def alive(participants: Sequence[Participant[Any]]) -> list[str]:
    """What is wrong, one line for each participant that must be started anew. One that is not
    started yet is alive: it may have a long log to read."""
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
    """Asks a majority on behalf of whoever probes, and once for all who probe within a short time:
    however often that is, it costs the cluster no more."""

    def __init__(self, participants: Sequence[Participant[Any]]) -> None:
        self._participants = participants
        self._next: asyncio.Task[list[str]] | None = None
        """Who comes before it has begun hears its answer."""
        self._running: set[asyncio.Task[list[str]]] = set()
        self._began_at = -math.inf

    async def why_not(self) -> list[str]:
        """What is wrong, one line for each participant that cannot serve."""
        if self._next is None:
            self._next = asyncio.get_running_loop().create_task(self._ask())
            self._running.add(self._next)
            self._next.add_done_callback(self._running.discard)
        return await asyncio.shield(self._next)

    async def _ask(self) -> list[str]:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(self._began_at + TOGETHER_SECONDS - loop.time())
        self._next = None
        self._began_at = loop.time()
        found = await asyncio.gather(*map(_why_not, self._participants))
        return [why for why in found if why]

    async def stop(self) -> None:
        """Ask no more."""
        self._next = None
        for task in self._running:
            task.cancel()
        if self._running:
            await asyncio.wait(self._running)


async def _why_not(participant: Participant[Any]) -> str:
    try:
        why = why_not_ready(participant.status())
        if not why:
            await participant.ping_master(READY_SECONDS)
    except ConsensusError as error:
        why = str(error)
    return f"{participant.cluster}/{participant.member.id}: {why}" if why else ""
