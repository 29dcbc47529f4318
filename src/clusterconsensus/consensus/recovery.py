"""Recovery of a member that lost acknowledged entries and must not vote until it has them.

A member with a corrupt journal has acknowledged entries that it no longer has. Until it has them
again, it must not be a candidate or support one that may lack them, because its promise would hide
committed entries (W4, ``lost_log``). It may still accept and acknowledge entries, since those
acknowledgements are true.

Recovery ends when the member has everything that it can ever have acknowledged. All of that belongs
to ballots up to its promise, which survives. It therefore requests the *current* end of the log
from a master at or above that ballot whose first entry is committed. That log contains every
committed entry of lower ballots, and everything acknowledged in this ballot. Once the local durable
log matches up to there, the member votes again (W5).

The request carries a nonce that is unique to this run. A response to an earlier run, or any older
message, could name an end that precedes the lost entries.

Entries can also be lost silently, if an old disk image is restored or the disk loses synced writes.
The master that received the acknowledgement detects this and notifies the member, which checks its
log and starts recovery. After a change of master, the loss is undetectable.

Source: Alagappan et al., *Protocol-Aware Recovery for Consensus-Based Storage*, FAST 2018; Michael
et al., *Recovering Shared Objects Without Stable Storage*, DISC 2017, on what goes wrong otherwise.
"""

import math

from clusterconsensus.consensus.acceptor import Acceptor
from clusterconsensus.consensus.effects import FoundRegressed, Recovered
from clusterconsensus.consensus.messages import RecoverAsk, RecoverTell, Regressed
from clusterconsensus.consensus.replica_state import ReplicaState
from clusterconsensus.consensus.types import NO_MEMBER, ZERO, Incarnation


class Recovery:
    """Both sides of the protocol by which a member regains its vote after data loss."""

    def __init__(self, local: ReplicaState, acceptor: Acceptor) -> None:
        self._local = local
        self._acceptor = acceptor
        self._nonce = 0
        self._ask_at = -math.inf
        self._ballot = ZERO
        self.target_seq = 0
        """The sequence that recovery must reach; 0 until a master has supplied it."""
        self._ticket = 0

    def start(self) -> None:
        """Choose the random nonce for this run's recovery requests."""
        self._nonce = int(self._local.random_value * 2**53)

    def on_ask(self, source: Incarnation, message: RecoverAsk) -> None:
        """Send the recovery target, if this member is a master with a committed entry."""
        local = self._local
        if local.is_established:
            local.send(source, RecoverTell(local.master_ballot, message.nonce, local.log.last_seq))

    def on_target(self, source: Incarnation, message: RecoverTell) -> None:
        """Record the recovery target that the current master sent."""
        local = self._local
        if not local.recovering or self._ticket or message.nonce != self._nonce:
            return
        if source == local.master and message.ballot == local.promised:
            self._ballot = message.ballot
            self.target_seq = message.last_seq

    def on_regressed(self, source: Incarnation, message: Regressed) -> None:
        """Start recovery if an entry that the master saw acknowledged is really missing."""
        local = self._local
        if source != local.master or message.ballot != local.promised or local.recovering:
            return
        position = message.position
        if position.seq <= local.commit or local.log.ballot_at(position.seq) == position.ballot:
            return  # a false alarm caused by reordered messages
        local.recovering = True
        local.lost = None  # the end of the lost log is unknown
        self._ticket = 0
        self._ballot, self.target_seq = ZERO, 0
        local.persist(recovering=True)
        local.effects.append(FoundRegressed(position.seq))

    def end_of_turn(self) -> None:
        """While the member recovers, request the target, and persist the end once it is reached."""
        local = self._local
        if self._ticket:
            if not local.tickets or local.tickets[0].number > self._ticket:
                local.recovering = False
                local.lost = None
                local.effects.append(Recovered(self.target_seq))
            return
        if self._ballot != local.promised:
            self._ballot, self.target_seq = ZERO, 0  # a new master must supply a new target
        if not self.target_seq:
            if local.master != NO_MEMBER and not local.leads and local.now >= self._ask_at:
                self._ask_at = local.now + local.settings.heartbeat_seconds
                local.send(local.master, RecoverAsk(self._nonce))
            return
        recovered_seq = min(self._acceptor.verified(self._ballot), local.log.durable_seq)
        if recovered_seq >= self.target_seq and local.promised_durable >= self._ballot:
            self._ticket = local.persist(recovering=False)
