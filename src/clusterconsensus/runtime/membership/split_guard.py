"""Stopping a one-member cluster that was bootstrapped by mistake (I7).

A cluster can begin with one member and grow. If that member loses its disk and restarts with its
original command, it bootstraps a second, empty cluster at the same address. The real cluster keeps
contacting that address, which reveals the mistake.

Stopping on the word of another cluster is dangerous, so both sides must qualify. This member must
never have had a peer; that excludes restored clusters, which list the old members as removed. The
other cluster must know this member with another disk, and must be more than a stray member.
"""

import math
import shlex
from collections.abc import Callable

from clusterconsensus.consensus.messages import Accept, FormAsk, FormTell, Message
from clusterconsensus.consensus.types import Incarnation, Member, member_id_of
from clusterconsensus.errors import WrongDirectoryError
from clusterconsensus.runtime.host import Host
from clusterconsensus.storage.identity import SUPERSEDED, mark_superseded
from clusterconsensus.util.printable import LONGEST_ERROR, printable

YOUNG_SECONDS = 60.0
"""How long after its start on an empty directory a member yields to a cluster without a master."""

MAX_FOREIGN_MEMBERS = 64


class SplitGuard:
    """Checks contacts from other clusters for one running member.

    Arguments:
        host: The running member.
        report: Updates the status with the other cluster before the member stops.
    """

    def __init__(self, host: Host, report: Callable[[], None]) -> None:
        """Prepare to stop this member if it has bootstrapped a second cluster by mistake."""
        self._host = host
        self._parts = host.parts
        self._report = report
        """Updates the status with the other cluster, just before this member stops."""
        self._log = host.parts.replica.local.log
        self._yields_until = -math.inf if self._log.last_seq else host.clock() + YOUNG_SECONDS
        """The deadline until which ordinary members of another cluster can stop this member.
        Afterwards only that cluster's master can. Only a start with an empty log has this period.
        """
        self._foreign_members: set[tuple[str, str]] = set()
        """Cluster id and member id of each peer that knows this member with another disk."""
        self._stopped = False

    def _has_always_been_alone(self) -> bool:
        """Return whether this member has never had a peer; false once the guard has stopped it."""
        configuration = self._log.configuration
        alone = configuration.everyone == (self._parts.envelopes.name,)
        return alone and not configuration.removed and not self._stopped

    def on_sought(self, peer: Member, cluster_id: str, message: Message) -> None:
        """Handle a message that another cluster sent to this member's id with another disk.

        If this member has never had a peer, it may have bootstrapped a second cluster after losing
        its disk. An ``Accept`` proves that, and stops it. After any other message, it may query the
        sender for more evidence.
        """
        if not self._has_always_been_alone():
            return
        if isinstance(message, Accept):
            self._stop(peer, cluster_id)  # a master has the support of a majority
        else:
            self.on_contact(peer, cluster_id)

    def on_contact(self, peer: Member, cluster_id: str) -> None:
        """Query a peer of another cluster, which may lack a master because this member is gone."""
        if self._may_yield_to(cluster_id):
            # The nonce 0 keeps a peer that is also alone from querying back without end.
            self._host.messenger.contact(peer, FormAsk(0))

    def on_response(self, source: Incarnation, peer: Member, response: FormTell) -> None:
        """Stop once half of another cluster's members confirm that this member belongs there.

        This member has then lost its disk, and has bootstrapped a second cluster by mistake. A
        response confirms that if it lists this member's id and address with another disk.
        """
        # Only a member that has just started with an empty log, and has never had a peer, stops.
        # The response must also come from another cluster.
        if not self._may_yield_to(response.cluster_id):
            return
        # ``seat_disk`` is the disk id that the other cluster has for this member's id, if any.
        knows_other_disk = response.seat_disk not in ("", self._parts.envelopes.disk_id)
        if not knows_other_disk or self._parts.member not in response.members:
            return
        if len(self._foreign_members) < MAX_FOREIGN_MEMBERS:  # bounds the memory that peers can use
            self._foreign_members.add((response.cluster_id, member_id_of(source)))
        confirmations = sum(
            (response.cluster_id, member.id) in self._foreign_members for member in response.members
        )
        # Half suffices, because this member is among the listed ones, and never confirms.
        if 2 * confirmations >= len(response.members):
            self._stop(peer, response.cluster_id)

    def _may_yield_to(self, cluster_id: str) -> bool:
        """Return whether an id is that of another cluster, to which this member might yield."""
        foreign = cluster_id not in ("", self._parts.envelopes.cluster_id)
        return foreign and self._host.clock() < self._yields_until and self._has_always_been_alone()

    def _stop(self, peer: Member, cluster_id: str) -> None:
        """Mark the directory as superseded by the cluster of ``peer``, and stop this member."""
        self._stopped = True
        parts = self._parts
        own = self._parts.member
        reason = printable(
            f"member {own.id!r} bootstrapped a second cluster in {parts.directory}: {peer} belongs "
            f"to cluster {cluster_id}, which knows {own.id!r} with another disk. Start {own.id!r} "
            "on its original directory. If that is lost, start it on an empty directory with the "
            "list of all members, and run `clusterconsensus member replace "
            f"{own.id} {shlex.quote(own.address)}`. To keep the new cluster instead, stop the "
            f"other one and delete the file {SUPERSEDED!r} in the directory",
            LONGEST_ERROR,
        )

        def marked(_: None, error: Exception | None) -> None:
            if error is not None:
                parts.logger.error("failed to mark the directory as superseded: %s", error)

        # Without the marker, each restart by a service manager would serve for a moment.
        parts.writer.call(
            lambda: mark_superseded(parts.environment.files, parts.directory, reason), marked
        )
        self._report()
        self._host.fail(WrongDirectoryError(reason))
