"""The state of a running cluster, assembled from its admin event stream."""

import asyncio
from collections import defaultdict, deque
from contextlib import aclosing
from time import monotonic
from typing import Any

from clusterconsensus.client.admin import AdminClient
from clusterconsensus.errors import NotAppliedError
from clusterconsensus.monitoring.findings import Rank
from clusterconsensus.runtime.logger import duration
from clusterconsensus.runtime.status import SILENT_SECONDS
from clusterconsensus.util.moments import time_text

COMPLETE_SECONDS = 5.0
"""Time to wait for the other members after the first one has reported."""
KEPT_SECONDS = 300
KEPT_NOTICES = 100
STATUS_SECONDS = 1.0
"""The interval at which a running member sends its status."""
OUTDATED_SECONDS = 2.5
GONE_SECONDS = 20.0
ASK_MASTER = "Run this on the master's host, or give each member an admin listener"

COLUMNS = {
    "member": 0,
    "role": 0,
    "master seen": 46,
    "behind": 56,
    "committed": 68,
    "disk p99": 92,
    "loop lag p99": 106,
    "running for": 118,
    "version": 80,
    "address": 136,
}
"""Columns of the member table, with the minimum terminal width for each."""


class MemberView:
    """The last status that a member reported, or the reason why it is unreachable."""

    def __init__(self, member_id: str) -> None:
        self.id = member_id
        self.status: dict[str, Any] | None = None
        self.findings: list[dict[str, Any]] = []
        self.silent = ""
        self.has_listener = True
        """False if no address of an admin listener is known, so that silence proves nothing."""
        self.fields: list[str] = []
        self.last_contact_at = 0.0
        self.heard_at = 0.0
        """The same moment, in the time without the stream's pauses."""
        self.row: dict[str, Any] = {}
        """The most recent one-second sample of the member's metrics."""


class ClusterView:
    """The cluster state that results from the events of ``admin.event_stream``."""

    def __init__(self) -> None:
        self.cluster = ""
        self.members: dict[str, MemberView] = {}
        self.notices: deque[dict[str, Any]] = deque(maxlen=KEPT_NOTICES)
        self.rates: deque[float] = deque(maxlen=KEPT_SECONDS)
        """Changes per second, as reported by the master."""
        self._received_at = monotonic()
        self._stream_seconds = 0.0
        """The time without the pauses of the whole stream, which say nothing about its members."""

    def take(self, event: str, data: dict[str, Any]) -> None:
        """Update the view with one event."""
        self.cluster = data["cluster"]
        member = self.members.setdefault(data["member"], MemberView(data["member"]))
        now = monotonic()
        self._stream_seconds += min(now - self._received_at, STATUS_SECONDS)
        self._received_at = now
        member.last_contact_at = now
        member.heard_at = self._stream_seconds
        if event == "history":
            member.fields = data["fields"]
            for row in data["rows"]:
                self._add(member, row)
            # A history is sent again after each reconnection.
            others = [each for each in self.notices if each["member"] != member.id]
            self.notices = deque([*others, *data["notices"]], maxlen=KEPT_NOTICES)
        elif event == "state":
            member.status, member.findings, member.silent = data["status"], data["findings"], ""
            if data["row"] is not None:
                self._add(member, data["row"])
        elif event == "notice":
            self.notices.append(data["notice"])
        elif event == "silent":
            member.status, member.silent = None, data["reason"]
            member.findings = data.get("findings", [])
            member.has_listener = data.get("has_listener", True)
        self._discard_outdated()
        self._forget(now)

    def lose(self) -> None:
        """Discard all statuses, because the stream has ended and they may be stale."""
        for member in self.members.values():
            member.status, member.findings = None, []
        self.end()

    def end(self) -> None:
        """Mark every member that has not reported as unreachable."""
        for name in self._seats() | self.members.keys():
            member = self.members.setdefault(name, MemberView(name))
            if member.status is None:
                member.silent = member.silent or "no response"

    def _discard_outdated(self) -> None:
        """Discard the statuses that cannot be current, such as a frozen member's."""
        master = self.master
        for member in self.members.values():
            if member.status is None or member.status.get("stopped"):
                continue
            is_replaced = member.status["role"] == "master" and member.status is not master
            if is_replaced or self._stream_seconds - member.heard_at > OUTDATED_SECONDS:
                member.status = None
                member.findings = []
                member.silent = "no current status"

    def _forget(self, now: float) -> None:
        """Drop members that have left the configuration and stopped reporting."""
        seats = self._seats()
        for name, member in tuple(self.members.items()):
            if name not in seats and now - member.last_contact_at > GONE_SECONDS:
                del self.members[name]

    def _seats(self) -> set[str]:
        """Return the member ids according to the master, or else according to any member."""
        known = [self.master] if self.master is not None else self._statuses()
        return {seat["id"] for status in known for seat in status["members"]}

    def _add(self, member: MemberView, row: list[Any]) -> None:
        member.row = dict(zip(member.fields, row, strict=False))
        if member.row["master"] == member.id:
            self.rates.append(member.row["changes_per_second"])

    @property
    def is_complete(self) -> bool:
        """Whether every member has reported or is known to be unreachable."""
        wanted = self._seats()
        return bool(wanted) and all(
            name in self.members and (self.members[name].status or self.members[name].silent)
            for name in wanted
        )

    def _statuses(self) -> list[dict[str, Any]]:
        return [member.status for member in self.members.values() if member.status is not None]

    @property
    def master(self) -> dict[str, Any] | None:
        """The master's status. If two members claim to be master, the higher ballot wins."""
        masters = [status for status in self._statuses() if status["role"] == "master"]
        return max(masters, key=lambda status: int(status["ballot"]["instance"]), default=None)

    @property
    def known(self) -> dict[str, Any] | None:
        """The master's status, or any member's if there is no master."""
        return self.master or next(iter(self._statuses()), None)

    @property
    def findings(self) -> list[dict[str, Any]]:
        """The problems that members report, each once, causes first.

        A warning that several members have about themselves names them all.
        """
        found: dict[str, dict[str, Any]] = {}
        names: defaultdict[str, set[str]] = defaultdict(set)
        for member in self.members.values():
            for each in member.findings:
                text = each["text"]
                if each["rank"] == Rank.OTHER and text.startswith(f"{member.id}: "):
                    text = text.removeprefix(member.id)
                    names[text].add(member.id)
                found[text] = each | {"text": ", ".join(sorted(names[text])) + text}
        return sorted(found.values(), key=lambda finding: finding["rank"])

    @property
    def problems(self) -> list[dict[str, Any]]:
        """The findings, and a warning for each member whose silence they do not explain."""
        step = "Check that it runs, and that its admin address is right (--others)"
        found = self.findings
        lost = {each["text"].partition(" has not answered the master")[0] for each in found}
        for each in self.members.values():
            if not each.silent or each.findings or each.id in lost:
                continue
            if each.has_listener:
                text = f"{each.id} did not answer ({each.silent}). {step}"
            elif self.master is None:
                text = f"the status of {each.id} is unknown ({each.silent}). {ASK_MASTER}"
            else:
                continue  # the master reports on it
            found.append({"level": "warning", "text": text, "rank": Rank.OTHER})
        return found

    def _role_without_status(self, member: MemberView) -> tuple[str, bool]:
        """Return a member's role as the others see it, and whether that is a problem."""
        if not member.silent:
            return "connecting", False
        if (master := self.master) is not None:
            has_answered = master["followers"].get(member.id) and (
                master["followers_seconds"][member.id] <= SILENT_SECONDS
                and member.id not in master["connection_errors"]
            )
            return ("connected", False) if has_answered else ("unreachable", True)
        for each in self._statuses():
            if each["master"] and each["master"]["id"] == member.id:
                return ("master", False) if _hears_master(each) else ("unreachable", True)
        # If a live master has not answered either, the admin addresses are in doubt.
        if member.has_listener and not any(map(_hears_master, self._statuses())):
            return "unreachable", True
        return "unknown", False

    @property
    def summary(self) -> str:
        """One sentence that names the master, and a declared version that is in force."""
        known = self.known
        if known is None:
            return "no member has reported its status"
        since = duration(known["master_unchanged_seconds"])
        if known["master"] is None:
            return f"no master for {since}"
        text = f"{known['master']['id']} has led for {since}, with ballot {ballot(known)}"
        version = known["state_version"]
        is_declared = any(each["declared_version"] > 1 for each in self._statuses())
        return f"{text}; version {version} of the state is in force" if is_declared else text

    @property
    def history_reach(self) -> str:
        """How far back each member's history reaches, or "" if no member has an archive."""
        archives = {
            name: member.status.get("archive")
            for name, member in sorted(self.members.items())
            if member.status is not None
        }
        if not any(archives.values()):
            return ""
        return "history since: " + ", ".join(
            f"{name} {_oldest_moment(archive)}" for name, archive in archives.items()
        )

    def as_dict(self) -> dict[str, object]:
        """Return the fields that ``status --json`` prints."""
        members = {
            each.id: each.status if each.status is not None else {"silent": each.silent}
            for each in self.members.values()
        }
        return {"cluster": self.cluster, "findings": self.problems, "members": members}

    def cells(self, member: MemberView) -> dict[str, tuple[str, bool]]:
        """Return each column's text for a member, and whether to highlight it as a problem."""
        master, status = self.master, member.status
        silent = master["followers_seconds"].get(member.id) if master else None
        lag = None
        if master is not None and (held := master["followers"].get(member.id)):
            lag = master["last_sequence"] - held
        cells = {"member": (member.id, False), "behind": (_number(lag), False)}
        if status is None:
            cells["role"] = self._role_without_status(member)
            if silent is not None:
                cells["master seen"] = (f"silent for {duration(silent)}", silent > 1)
            cells["address"] = (member.silent, False)
            return cells
        contact = ("none", True)
        if status["role"] == "master":
            contact = ("itself", False)
            cells["behind"] = ("0", False)
        elif status["master"] is not None:
            seconds = status["master_seconds"]
            when = "no contact" if seconds is None else f"{duration(seconds)} ago"
            contact = (f"{status['master']['id']}, {when}", seconds is None)
        return cells | {
            "role": ("stopped", True) if status["stopped"] else (status["role"], False),
            "master seen": contact,
            "committed": (_number(status["commit_sequence"]), False),
            "disk p99": (_seconds(member.row.get("sync_p99")), False),
            "loop lag p99": (_seconds(member.row.get("lag_p99")), False),
            "running for": (duration(status["running_seconds"]), False),
            "version": (status["version"], False),
            "address": (status["member"]["address"], False),
        }


async def fetch_view(admin: AdminClient, *, all_members: bool = True) -> ClusterView:
    """Collect the status of all members that respond in time, or only of the first.

    Raises:
        NotAppliedError: no member responded.
    """
    view = ClusterView()
    clock = asyncio.get_running_loop().time
    try:
        async with asyncio.timeout(None) as limit, aclosing(admin.watch()) as events:
            async for event, data in events:
                if not view.members:
                    limit.reschedule(clock() + COMPLETE_SECONDS)
                view.take(event, data)
                if view.is_complete or (event == "state" and not all_members):
                    break
    except TimeoutError:
        pass
    except NotAppliedError:
        if not view.members:
            raise
    view.end()
    return view


def ballot(status: dict[str, Any]) -> str:
    """Format a ballot as in log messages: ``3:b``."""
    owner = status["ballot"]["owner"].partition("@")[0]
    return f"{status['ballot']['instance']}:{owner}"


def _oldest_moment(archive: dict[str, int] | None) -> str:
    if not archive:
        return "unknown (no archive_bytes)"
    if seconds := archive["oldest_timestamp_seconds"]:
        return time_text(seconds).replace(".000Z", "Z")
    return "the cluster's creation" if archive["oldest_sequence"] else "none yet"


def _hears_master(status: dict[str, Any]) -> bool:
    seconds = status["master_seconds"]
    return bool(status["master"]) and seconds is not None and seconds <= SILENT_SECONDS


def _number(value: int | None) -> str:
    return "-" if value is None else f"{value:,}"


def _seconds(value: float | None) -> str:
    return "-" if value is None else duration(value)
