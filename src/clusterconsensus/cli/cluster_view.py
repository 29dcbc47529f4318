"""A running cluster as its admin listeners tell it, gathered for a table."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import aclosing
from time import monotonic
from typing import Any

from clusterconsensus.client.admin import AdminClient
from clusterconsensus.errors import NotAppliedError
from clusterconsensus.runtime.logger import duration

COMPLETE_SECONDS = 5.0
"""How long others are waited for, once a member has said something."""
KEPT_SECONDS = 300
KEPT_NOTICES = 100
GONE_SECONDS = 20.0

COLUMNS = {
    "member": 0,
    "role": 0,
    "master heard": 46,
    "behind": 56,
    "committed": 68,
    "disk p99": 80,
    "loop late p99": 94,
    "running for": 106,
    "address": 124,
}
"""What is told of each member, and how wide a terminal must be for it."""


class MemberView:
    """One member: what it last said of itself, or why it says nothing."""

    def __init__(self, member_id: str) -> None:
        self.id = member_id
        self.status: dict[str, Any] | None = None
        self.findings: list[dict[str, str]] = []
        self.silent = ""
        self.fields: list[str] = []
        self.heard_at = 0.0
        self.row: dict[str, Any] = {}
        """The latest numbers of a second."""


class ClusterView:
    """Takes the events of a stream (see ``admin.watching``) and knows what they come to."""

    def __init__(self) -> None:
        self.cluster = ""
        self.members: dict[str, MemberView] = {}
        self.notices: deque[dict[str, Any]] = deque(maxlen=KEPT_NOTICES)
        self.rates: deque[float] = deque(maxlen=KEPT_SECONDS)
        """Changes per second, as the master said."""

    def take(self, event: str, data: dict[str, Any]) -> None:
        """Take one event."""
        self.cluster = data["cluster"]
        seen = self.members.setdefault(data["member"], MemberView(data["member"]))
        seen.heard_at = monotonic()
        if event == "history":
            seen.fields = data["fields"]
            for row in data["rows"]:
                self._add(seen, row)
            self.notices.extend(data["notices"])
        elif event == "state":
            seen.status, seen.findings, seen.silent = data["status"], data["findings"], ""
            if data["row"] is not None:
                self._add(seen, data["row"])
        elif event == "notice":
            self.notices.append(data["notice"])
        elif event == "silent":
            seen.status, seen.silent = None, data["reason"]
            seen.findings = data.get("findings", [])
        self._forget(seen.heard_at)

    def lose(self) -> None:
        """The stream has ended: what was told of each member may not be so any more."""
        for seen in self.members.values():
            seen.status, seen.findings = None, []

    def end(self) -> None:
        """Nothing more will be taken: whoever belongs to the cluster and has not said how it is
        does not answer."""
        for name in self._seats() | self.members.keys():
            seen = self.members.setdefault(name, MemberView(name))
            if seen.status is None:
                seen.silent = seen.silent or "no answer"

    def _forget(self, now: float) -> None:
        """Who has no seat and tells nothing any more was removed."""
        seats = self._seats()
        for name, seen in tuple(self.members.items()):
            if name not in seats and now - seen.heard_at > GONE_SECONDS:
                del self.members[name]

    def _seats(self) -> set[str]:
        """Who belongs to the cluster, as the master says, or else anybody."""
        known = [self.master] if self.master is not None else self._told()
        return {seat["id"] for status in known for seat in status["members"]}

    def _add(self, seen: MemberView, row: list[Any]) -> None:
        seen.row = dict(zip(seen.fields, row, strict=False))
        if seen.row["master"] == seen.id:
            self.rates.append(seen.row["changes_per_second"])

    @property
    def is_complete(self) -> bool:
        """Whether every member has said something, or is known not to."""
        wanted = self._seats()
        return bool(wanted) and all(
            name in self.members and (self.members[name].status or self.members[name].silent)
            for name in wanted
        )

    def _told(self) -> list[dict[str, Any]]:
        return [seen.status for seen in self.members.values() if seen.status is not None]

    @property
    def master(self) -> dict[str, Any] | None:
        """The status of whoever leads: of two that say so, of the one with the higher ballot."""
        masters = [status for status in self._told() if status["role"] == "master"]
        return max(masters, key=lambda status: int(status["ballot"]["instance"]), default=None)

    @property
    def known(self) -> dict[str, Any] | None:
        """The status that knows most of the cluster: the master's, or else anybody's."""
        return self.master or next(iter(self._told()), None)

    @property
    def findings(self) -> list[dict[str, str]]:
        """What is wrong, errors first."""
        found = [finding for seen in self.members.values() for finding in seen.findings]
        return sorted(found, key=lambda finding: finding["level"])

    @property
    def summary(self) -> str:
        """Who leads, in a sentence."""
        known = self.known
        if known is None:
            return "no member has told how it is"
        since = duration(known["master_unchanged_seconds"])
        if known["master"] is None:
            return f"nobody has led for {since}"
        return f"{known['master']['id']} has led for {since}, with ballot " + ballot(known)

    def as_dict(self) -> dict[str, object]:
        """Return the fields that ``status --json`` prints."""
        members = {
            each.id: each.status if each.status is not None else {"silent": each.silent}
            for each in self.members.values()
        }
        return {"cluster": self.cluster, "findings": self.findings, "members": members}

    def cells(self, seen: MemberView) -> dict[str, tuple[str, bool]]:
        """What a table says of a member, by column, and whether that is bad."""
        master, status = self.master, seen.status
        silent = master["followers_seconds"].get(seen.id) if master else None
        lag = None
        if master is not None and (held := master["followers"].get(seen.id)):
            lag = master["last_sequence"] - held
        cells = {"member": (seen.id, False), "behind": (_number(lag), False)}
        if status is None:
            cells["role"] = ("not reached", True)
            if silent is not None:
                cells["master heard"] = (f"silent for {duration(silent)}", silent > 1)
            cells["address"] = (seen.silent, False)
            return cells
        heard = ("nobody", True)
        if status["role"] == "master":
            heard = ("itself", False)
            cells["behind"] = ("0", False)
        elif status["master"] is not None:
            seconds = status["master_seconds"]
            when = "not now" if seconds is None else f"{duration(seconds)} ago"
            heard = (f"{status['master']['id']}, {when}", seconds is None)
        return cells | {
            "role": ("stopped", True) if status["stopped"] else (status["role"], False),
            "master heard": heard,
            "committed": (_number(status["commit_sequence"]), False),
            "disk p99": (_seconds(seen.row.get("sync_p99")), False),
            "loop late p99": (_seconds(seen.row.get("lag_p99")), False),
            "running for": (duration(status["running_seconds"]), False),
            "address": (status["member"]["address"], False),
        }


async def fetch_view(admin: AdminClient, *, all_members: bool = True) -> ClusterView:
    """What members say now: all, as far as they say something in time, or the first.

    Raises:
        NotAppliedError: nobody says anything.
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
    """A ballot as the log has it: ``3:b``."""
    owner = status["ballot"]["owner"].partition("@")[0]
    return f"{status['ballot']['instance']}:{owner}"


def _number(value: int | None) -> str:
    return "-" if value is None else f"{value:,}"


def _seconds(value: float | None) -> str:
    return "-" if value is None else duration(value)
