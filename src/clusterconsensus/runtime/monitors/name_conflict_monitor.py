"""Another cluster of the same name that is heard here.

It comes about when a new cluster was made of a directory (``recover``, ``restore``) and old members
are started again beside it, or when two clusters were given one name. Each may have a majority of
its own and take changes, and no member can tell which of them is meant. So a person must.
"""

from __future__ import annotations

from clusterconsensus.printable import printable
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.logger import LogBackoff

SILENT_SECONDS = 25.0
"""A rival that was not heard for this long is gone."""


class RivalMonitor:
    """Looks whether there is one, for one running member.

    Arguments:
        host: The running member.
    """

    def __init__(self, host: Host) -> None:
        self._parts = host.parts
        self._clock = host.clock
        self._heard: dict[str, tuple[str, str, float]] = {}
        """By its id: where a member is, in which cluster, and when it was heard."""
        self._since = 0.0
        self._reminder: LogBackoff | None = None

    def look(self) -> None:
        """Take note of who was heard, and tell of it in the log at growing intervals."""
        now = self._clock()
        for member, cluster_id in self._parts.envelopes.take_rivals():
            if cluster_id == self._parts.envelopes.cluster_id:
                self._heard.pop(member.id, None)  # it has come back with an empty directory
            else:
                self._heard[member.id] = (member.address, cluster_id, now)
        if self._heard:
            self._heard = {
                name: heard
                for name, heard in self._heard.items()
                if now - heard[2] < SILENT_SECONDS
            }
        if not self._heard:
            if self._reminder is not None:
                self._parts.logger.warning("no other cluster of this name is heard any more")
            self._reminder = None
        else:
            if self._reminder is None:
                self._since, self._reminder = now, LogBackoff(0.0)
            if self._reminder.is_due(now - self._since):
                self._parts.logger.error("%s", self.trouble)

    @property
    def trouble(self) -> str:
        """Who is heard, and what to do; empty if nobody is."""
        if not self._heard:
            return ""
        clusters = sorted({cluster_id for _, cluster_id, _ in self._heard.values()})
        members = ", ".join(f"{name} ({place})" for name, (place, _, _) in self._heard.items())
        return printable(
            f"another cluster has the name {self._parts.cluster!r}, too ({', '.join(clusters)}; "
            f"this one is {self._parts.envelopes.cluster_id}), and both may take changes. "
            f"Its members: {members}. Was one of them started on old directories, or a "
            "backup restored on several hosts? Keep one, stop the members of the other, and empty "
            "their directories"
        )
