"""A membership command waits for as long as its member makes progress, and no longer."""

import asyncio
from itertools import count
from unittest.mock import Mock

import pytest

from clusterconsensus import calls
from clusterconsensus.cli import catch_up
from clusterconsensus.cli.cluster_view import ClusterView
from clusterconsensus.cli.main import build_parser
from clusterconsensus.errors import MembershipPendingError, NotAppliedError


def master(*, left=..., match=0, promoting=True):
    """Return a master's status; without ``left`` it has no transfer."""
    status = {
        "role": "master",
        "ballot": {"instance": 1},
        "members": [{"id": "b", "promoting": promoting}, {"id": "c", "promoting": True}],
        "followers": {"b": match},
        "last_sequence": 5000,
    }
    if left is not ...:
        transfer = {"done_bytes": 2**20, "total_bytes": 2**22, "seconds_left": left}
        status["transfers"] = {"b": transfer}
    return status


class Scripted:
    """An admin client and a client. Each attempt reports one status and then times out, and the
    attempt after the last succeeds. For None, the event stream breaks."""

    def __init__(self, statuses):
        self._statuses = list(statuses)
        self._events = asyncio.Queue()
        self._numbers = count(1)
        self.attempts = 0

    async def call(self, _):
        self.attempts = next(self._numbers)
        if self._statuses:
            self._events.put_nowait(self._statuses.pop(0))
            await self._events.join()
            raise MembershipPendingError("timed out")

    async def watch(self):
        while True:
            status = await self._events.get()
            try:
                if status is None:
                    raise NotAppliedError("the stream broke")
                data = {"status": status, "findings": [], "row": None}
                yield "state", {"cluster": "shop", "member": "a", **data}
            finally:
                self._events.task_done()


SNAPSHOT = "timed out. b is receiving a snapshot: 1.0 of 4.0 MiB (25 %), "


@pytest.mark.parametrize(
    ("statuses", "is_patient", "attempts", "error"),
    [
        ([master(left=9.0), master(left=5.0), master(match=7), master(match=9)], True, 5, ""),
        ([master(left=9.0)], False, 1, f"{SNAPSHOT}about 9.0 s left"),
        ([master(left=9.0), master(left=None)], True, 2, f"{SNAPSHOT}stalled"),
        ([master(left=9.0), None], True, 2, f"{SNAPSHOT}about 9.0 s left"),
        ([master(match=7)] * 2, True, 2, "timed out. b is 4,993 log entries behind"),
        ([master()], True, 1, "timed out"),
        ([master(match=7, promoting=False)], True, 1, "timed out"),
    ],
    ids=["progress", "timeout", "stall", "no stream", "log stall", "silent", "old incarnation"],
)
def test_change_is_repeated_only_during_progress(
    statuses, is_patient, attempts, error, monkeypatch
):
    monkeypatch.setattr(catch_up, "CONNECT_SECONDS", 0)

    async def main():
        both, call, found = Scripted(statuses), calls.Promote(id="b"), ""
        try:
            await catch_up.call_with_progress(both, both, call, is_patient=is_patient, quiet=True)
        except MembershipPendingError as raised:
            found = str(raised)
        assert (both.attempts, found) == (attempts, error)
        assert len(asyncio.all_tasks()) == 1

    asyncio.run(main())


@pytest.mark.parametrize("action", ["add b b:1", "replace b b:1", "promote b"])
def test_only_an_explicit_timeout_limits_the_wait(action):
    parse = build_parser().parse_args
    assert parse(["member", *action.split()]).timeout is None
    assert parse(["member", *action.split(), "--timeout", "10"]).timeout == 10


@pytest.mark.parametrize(
    ("status", "part"), [(master(left=9.0), 0.25), (master(match=500), 0.1)], ids=["bytes", "log"]
)
def test_display_shows_the_completed_part(status, part):
    view, display = ClusterView(), Mock()
    data = {"cluster": "shop", "member": "a", "status": status, "findings": [], "row": None}
    view.take("state", data)
    watch = catch_up.CatchUpWatch("b", display)
    watch.take(view)
    display.show.assert_called_once_with(part, watch.text)
