"""Detection of another cluster with the same name.

This happens when old members are restarted after ``recover`` or ``restore`` created a new cluster,
or when two clusters are given the same name. Both may have a majority and accept changes. Only an
operator can decide which one to keep.
"""

from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.logger import LogBackoff
from clusterconsensus.util.printable import printable

SILENT_SECONDS = 25.0
"""A member of the other cluster is forgotten after this long without a message."""


class RivalMonitor:
    """A monitor for messages from another cluster with the same name.

    Arguments:
        host: The running member.
    """

    def __init__(self, host: Host) -> None:
        self._parts = host.parts
        self._clock = host.clock
        self._foreign_members: dict[str, tuple[str, str, float]] = {}
        """The address, cluster id and last contact of each foreign member, by id."""
        self._conflict_since = 0.0
        self._log_backoff: LogBackoff | None = None

    def check(self) -> None:
        """Track the members of another cluster that has this cluster's name, and log the conflict.

        It is logged at growing intervals, and once more when all of those members have fallen
        silent.
        """
        now = self._clock()
        # Go through the recent senders of messages. Their cluster ids show which ones are foreign.
        for member, cluster_id in self._parts.envelopes.take_rivals():
            if cluster_id == self._parts.envelopes.cluster_id:
                # It is in this cluster. A foreign member may have rejoined with an empty directory.
                self._foreign_members.pop(member.id, None)
            else:
                self._foreign_members[member.id] = (member.address, cluster_id, now)
        if self._foreign_members:  # forget the silent ones
            self._foreign_members = {
                name: (address, other_id, contact_at)
                for name, (address, other_id, contact_at) in self._foreign_members.items()
                if now - contact_at < SILENT_SECONDS
            }
        if not self._foreign_members:
            if self._log_backoff is not None:
                self._parts.logger.warning("the other cluster with this name is no longer detected")
            self._log_backoff = None
        else:
            if self._log_backoff is None:
                self._conflict_since = now
                self._log_backoff = LogBackoff(0.0)  # a new conflict is logged at once
            if self._log_backoff.is_due(now - self._conflict_since):
                self._parts.logger.error("%s", self.trouble)

    @property
    def trouble(self) -> str:
        """A description of the name conflict and its remedy; empty if there is none."""
        if not self._foreign_members:
            return ""
        clusters = sorted({cluster_id for _, cluster_id, _ in self._foreign_members.values()})
        members = ", ".join(
            f"{name} ({address})" for name, (address, _, _) in self._foreign_members.items()
        )
        return printable(
            f"another cluster has the name {self._parts.cluster!r}, too ({', '.join(clusters)}; "
            f"this one is {self._parts.envelopes.cluster_id}), and both may take changes. "
            f"Its members: {members}. Was one of them started on old directories, or a "
            "backup restored on several hosts? Keep one, stop the members of the other, and empty "
            "their directories"
        )
