"""``ClusterView`` builds the state of a cluster from the admin event stream."""

import asyncio
from typing import Any

import pytest

from clusterconsensus.cli import cluster_view
from clusterconsensus.cli.cluster_view import ClusterView
from clusterconsensus.cli.commands import top
from clusterconsensus.cli.tables import headline
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.monitoring.findings import Rank
from clusterconsensus.util.printable import printable
from tests.support.patience import PATIENCE


def state(member: str, master: str, *members: str) -> dict[str, Any]:
    """Return the relevant part of a member's status."""
    status = {
        "role": "master" if member == master else "follower",
        "ballot": {"instance": 3, "owner": f"{master}@1"},
        "master": {"id": master},
        "master_unchanged_seconds": 75.0,
        "feature_level": FEATURE_LEVEL,
        "version": "0.16.0",
        "state_version": 1,
        "declared_version": 1,
        "connection_errors": {},
        "members": [{"id": name} for name in members],
    }
    return {"cluster": "shop", "member": member, "status": status, "findings": [], "row": None}


def test_view_is_complete_when_every_member_reported_or_is_unreachable() -> None:
    seen = ClusterView()
    found = [seen.is_complete]
    seen.take("state", state("a", "a", "a", "b"))
    found.append(seen.is_complete)
    seen.take("silent", {"cluster": "shop", "member": "b", "reason": "Connection refused"})
    found.append(seen.is_complete)
    assert found == [False, False, True]
    assert seen.summary == "a has led for 1 min 15 s, with ballot 3:a"


@pytest.mark.essential
def test_warning_of_several_members_is_listed_once_with_their_names():
    seen = ClusterView()
    for name, method in ("cx", "ax", "by"):
        texts = [f"{name}: the method {method} is slow", "dead letters"]
        found = [{"level": "warning", "text": text, "rank": Rank.OTHER} for text in texts]
        seen.take("state", state(name, "a", *"abc") | {"findings": found})
    assert [each["text"] for each in seen.findings] == [
        "a, c: the method x is slow",
        "dead letters",
        "b: the method y is slow",
    ]


def test_reconnection_repeats_no_notice():
    seen = ClusterView()
    for name in "aba":
        history = {"fields": [], "rows": [], "notices": [{"member": name}]}
        seen.take("history", {"cluster": "shop", "member": name, **history})
    assert [each["member"] for each in seen.notices] == ["b", "a"]


@pytest.mark.essential
def test_top_discards_the_status_of_a_frozen_member(monkeypatch):
    class Frozen:
        async def watch(self):
            yield "state", state("a", "a", "a")
            await asyncio.Event().wait()

    async def main():
        shown = asyncio.Queue()
        monkeypatch.setattr(top, "print_json", lambda **fields: shown.put_nowait(fields))
        printing = asyncio.create_task(top._print_updates(Frozen()))
        try:
            return [await shown.get(), await shown.get()]
        finally:
            printing.cancel()

    monkeypatch.setattr(top, "STALE_SECONDS", 0)
    before, after = asyncio.run(asyncio.wait_for(main(), PATIENCE))
    assert (before["error"], before["findings"]) == ("", [])
    assert "stopped responding" in after["error"]
    assert after["members"] == {"a": {"silent": "no response"}}


def test_replaced_master_loses_its_status_at_once():
    seen = ClusterView()
    seen.take("state", state("a", "a", *"abc"))
    elected = state("b", "b", *"abc")
    elected["status"]["ballot"]["instance"] += 1
    seen.take("state", elected)
    assert [each.id for each in seen.members.values() if each.status] == ["b"]


def test_member_that_sends_no_status_is_silent_within_three_seconds(monkeypatch):
    seen = ClusterView()
    seconds = [("abc", ""), ("ac", ""), ("ac", ""), ("ac", "b"), ("abc", "")]
    for now, (names, silent) in enumerate(seconds):
        monkeypatch.setattr(cluster_view, "monotonic", lambda now=now: now)
        for name in names:
            seen.take("state", state(name, "a", *"abc"))
        assert "".join(each.id for each in seen.members.values() if each.silent) == silent


def test_pause_of_the_whole_stream_makes_no_member_silent(monkeypatch):
    seen = ClusterView()
    for now, name in ((0, "a"), (0, "b"), (4, "c")):
        monkeypatch.setattr(cluster_view, "monotonic", lambda now=now: now)
        seen.take("state", state(name, "a", *"abc"))
    assert (seen.is_complete, seen.problems) == (True, [])


def test_member_is_not_unreachable_between_its_history_and_its_status() -> None:
    seen = ClusterView()
    seen.take("history", {"cluster": "s", "member": "a", "fields": [], "rows": [], "notices": []})
    assert seen.cells(seen.members["a"])["role"] == ("connecting", False)
    seen.lose()
    assert seen.cells(seen.members["a"])["role"] == ("unreachable", True)


def test_headline_shows_how_far_back_each_members_history_reaches() -> None:
    seen = ClusterView()
    seen.take("state", state("a", "a", *"abcd"))
    assert "history" not in headline(seen).plain
    for name, seq, seconds in (("b", 7, 1_799_058_600), ("c", 1, 0), ("d", 0, 0)):
        data = state(name, "a", *"abcd")
        data["status"]["archive"] = {"oldest_sequence": seq, "oldest_timestamp_seconds": seconds}
        seen.take("state", data)
    assert (
        "  history since: a unknown (no archive_bytes), b 2027-01-04T10:30:00Z, "
        "c the cluster's creation, d none yet"
    ) in headline(seen).plain.splitlines()


def test_recently_lost_master_is_shown_as_no_contact() -> None:
    seen = ClusterView()
    data = state("b", "a", "a", "b")
    reported = {
        "stopped": "",
        "running_seconds": 5.0,
        "commit_sequence": 7,
        "member": {"address": "b:1"},
    }
    data["status"] |= {**reported, "master_seconds": None}
    seen.take("state", data)
    assert seen.cells(seen.members["b"])["master seen"] == ("a, no contact", True)


def test_each_member_shows_its_own_version():
    seen, data = ClusterView(), state("b", "a", "a", "b")
    data["status"] |= {"stopped": "", "running_seconds": 5.0, "commit_sequence": 7}
    data["status"] |= {"member": {"address": "b:1"}, "master_seconds": None}
    seen.take("state", data)
    assert seen.cells(seen.members["b"])["version"] == ("0.16.0", False)


def test_removed_member_disappears_from_view(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 100.0
    monkeypatch.setattr(cluster_view, "monotonic", lambda: now)
    seen = ClusterView()
    seen.take("state", state("a", "a", "a", "b"))
    seen.take("state", state("b", "a", "a", "b"))
    now += 30.0
    seen.take("state", state("a", "a", "a", "b"))
    assert set(seen.members) == {"a", "b"}, "it has a seat still"
    seen.take("state", state("a", "a", "a"))
    assert set(seen.members) == {"a"}


def test_member_silent_at_end_of_stream_is_marked_no_response() -> None:
    seen = ClusterView()
    assert seen.known is None
    seen.take("state", state("b", "b", "a", "b"))
    seen.end()
    assert {name: each.silent for name, each in seen.members.items()} == {
        "a": "no response",
        "b": "",
    }


def test_stale_master_status_is_dropped_after_reconnecting() -> None:
    seen = ClusterView()
    seen.take("state", state("a", "a", "a", "b"))
    seen.lose()
    assert seen.known is None
    seen.take("state", state("b", "b", "a", "b"))
    assert (seen.members["a"].status, seen.summary[:5]) == (None, "b has")


@pytest.mark.parametrize("level", [2, FEATURE_LEVEL - 1, FEATURE_LEVEL])
def test_headline_shows_unfinished_upgrade_also_while_a_member_is_silent(level):
    view = ClusterView()
    for name in "ab":
        data = state(name, "a", "a", "b")
        data["status"]["feature_level"] = level
        view.take("state", data)
    assert (f"feature level {level} of" in headline(view).plain) == (level < FEATURE_LEVEL)
    view.take("silent", {"cluster": "shop", "member": "b", "reason": "Connection refused"})
    assert ("feature level" in headline(view).plain) == (level < FEATURE_LEVEL)


def view_with(**findings):
    view = ClusterView()
    for name, found in findings.items():
        view.take("state", state(name, "a", *findings) | {"findings": found})
    return view


def test_causes_come_first():
    view = view_with(
        a=[{"level": "warning", "text": "other", "rank": Rank.OTHER}],
        b=[{"level": "error", "text": "effect", "rank": Rank.CONSEQUENCE}],
        c=[{"level": "warning", "text": "cause", "rank": Rank.CAUSE}],
    )
    texts = [each["text"] for each in view.findings]
    assert texts == ["cause", "effect", "other"]


@pytest.mark.parametrize("width", [20, 40, 44, 45, 60, 80, 200])
def test_finding_is_complete_at_any_width(width):
    command = "`clusterconsensus member add b [::1]:701`"
    text = f"b is not in the cluster\x1b\0. Start it on an empty directory and run {command}"
    shown = headline(
        view_with(a=[{"level": "error", "text": text, "rank": Rank.CAUSE}]), width
    ).plain
    assert max(map(len, shown.splitlines())) <= width
    assert printable(text).replace(" ", "") in "".join(shown.split())
    assert (command in shown) == (width >= len(command) + 4)


def test_silent_listener_is_reported_with_reason_and_next_step():
    view = view_with(a=[], b=[])
    view.take("silent", {"cluster": "shop", "member": "b", "reason": "b:2: refused"})
    assert headline(view).plain.splitlines()[0].endswith(": problems")
    assert "b did not answer (b:2: refused). Check that it runs" in headline(view).plain


@pytest.mark.parametrize(
    ("other", "is_shown"),
    [
        ("the cluster has only 2 voters", True),
        ("c has not answered the master for 9 s", True),
        ("b has not answered the master for 9 s", False),
    ],
)
def test_silent_listener_is_in_text_and_json_unless_the_master_reports_it(other, is_shown):
    view = view_with(a=[{"level": "warning", "text": other, "rank": Rank.OTHER}], b=[])
    view.take("silent", {"cluster": "shop", "member": "b", "reason": "refused"})
    texts = [each["text"] for each in view.as_dict()["findings"]]
    assert [text.partition(" (")[0] for text in texts] == [other] + ["b did not answer"] * is_shown
    assert all(text in headline(view).plain for text in texts)


def without_listener(view, *names):
    for name in names:
        view.take("silent", {"cluster": "s", "member": name, "reason": "?", "has_listener": False})
    return [view.cells(view.members[name])["role"][0] for name in names]


@pytest.mark.parametrize(
    ("change", "role"),
    [
        ({}, "connected"),
        ({"followers": {"b": 0}}, "unreachable"),
        ({"followers_seconds": {"b": 9.0}}, "unreachable"),
        ({"connection_errors": {"b": "refused"}}, "unreachable"),
    ],
)
def test_member_without_a_listener_is_shown_as_the_master_sees_it(change, role):
    view, data = ClusterView(), state("a", "a", "a", "b")
    data["status"] |= {"followers": {"b": 7}, "followers_seconds": {"b": 0.1}, "last_sequence": 7}
    data["status"] |= change
    view.take("state", data)
    assert without_listener(view, "b") == [role]
    assert view.is_complete
    assert view.problems == []


@pytest.mark.parametrize(
    ("seconds", "role"), [(0.1, "master"), (9.0, "unreachable"), (None, "unreachable")]
)
def test_follower_shows_its_master_and_does_not_vouch_for_the_others(seconds, role):
    view, data = ClusterView(), state("a", "b", "a", "b", "c")
    data["status"]["master_seconds"] = seconds
    view.take("state", data)
    assert without_listener(view, "b", "c") == [role, "unknown"]
    assert "the status of c is unknown (?). Run this on the master's host" in headline(view).plain


@pytest.mark.parametrize(("seconds", "role"), [(0.1, "unknown"), (9.0, "unreachable")])
def test_silent_follower_is_not_blamed_while_a_live_master_is_silent_too(seconds, role):
    view, data = ClusterView(), state("a", "b", "a", "b", "c")
    data["status"]["master_seconds"] = seconds
    view.take("state", data)
    for name in "bc":
        view.take("silent", {"cluster": "s", "member": name, "reason": "refused"})
    assert view.cells(view.members["c"])["role"][0] == role
    assert "c did not answer (refused)" in headline(view).plain
