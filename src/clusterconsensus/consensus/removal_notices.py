"""Notification of removed members (M8).

A removed member no longer counts towards a quorum, but should learn of its removal. The master
keeps replicating to it until it has the entry and has acknowledged a round sent after the commit,
or until a timeout. This is best effort: otherwise the member finds out when it probes its peers.
"""

import math

from clusterconsensus.consensus.master import Master
from clusterconsensus.consensus.replica_state import ReplicaState
from clusterconsensus.consensus.types import Incarnation

NOTIFY_SECONDS = 10.0
"""How long the master tries to notify a removed member."""


class Departure:
    """The sequence of the entry that removes a member, and when it was committed."""

    def __init__(self, seq: int) -> None:
        self.seq = seq
        self.committed_at = math.inf


class RemovalNotices:
    """The removed members that this master still sends to."""

    def __init__(self, local: ReplicaState, master: Master) -> None:
        self._local = local
        self._master = master
        self._leaving: dict[Incarnation, Departure] = {}

    def __bool__(self) -> bool:
        return bool(self._leaving)

    def add(self, name: Incarnation, seq: int) -> None:
        """Start notifying a member that the entry at ``seq`` will remove."""
        self._leaving[name] = Departure(seq)
        self._master.keep_sending[name] = self._local.now + NOTIFY_SECONDS

    def step_down(self) -> None:
        """Drop all notifications when this member steps down."""
        self._leaving.clear()

    def end_of_turn(self) -> None:
        """Stop sending to removed members that have been notified or have timed out."""
        if not self._leaving:
            return
        local, master = self._local, self._master
        done: list[Incarnation] = []
        for name, departure in self._leaving.items():
            if departure.committed_at == math.inf and departure.seq <= local.commit:
                departure.committed_at = local.now
            if local.now >= master.keep_sending[name] or self._knows(name, departure):
                done.append(name)
        for name in done:
            del self._leaving[name], master.keep_sending[name]
        if done:
            master.know_everyone()

    def _knows(self, name: Incarnation, departure: Departure) -> bool:
        progress = self._master.progress[name]
        return progress.match >= departure.seq and progress.contact_at > departure.committed_at
