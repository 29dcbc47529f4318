"""Health findings, liveness and readiness, derived from a member's status."""

import re
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from clusterconsensus import Member, Role, Status
from clusterconsensus.consensus.types import Seat, Standing
from clusterconsensus.monitoring.health import (
    duration,
    findings,
    missing_voters,
    why_not_alive,
    why_not_ready,
)
from clusterconsensus.runtime.status import TransferProgress
from tests.participant.helpers import cluster, run
from tests.support.patience import until


@pytest.fixture(name="master", scope="module")
def master_fixture(tmp_path_factory: pytest.TempPathFactory) -> Status:
    """The status of a healthy master of three voters."""

    async def main(base: Path) -> Status:
        async with cluster(base, "abc") as held:
            master = await held.has_master()
            await until(lambda: not findings(master.status()))
            return master.status()

    return run(main(tmp_path_factory.mktemp("healthy")))


def told(status: Status, **changes: Any) -> list[tuple[str, str]]:
    """Return the level and the first sentence of each finding."""
    found = findings(replace(status, **changes))
    return [(each.level, each.text.partition(". ")[0]) for each in found]


def test_healthy_cluster_has_no_findings(master: Status) -> None:
    assert told(master) == []
    assert why_not_alive(master) == why_not_ready(master) == ""


def test_liveness_fails_only_if_restart_is_required(master: Status) -> None:
    name = master.member.id
    assert "the disk is broken" in why_not_alive(replace(master, stopped="the disk is broken"))
    assert not why_not_alive(replace(master, diverged=True)), "it repairs itself"
    lonely = replace(master, role=Role.CANDIDATE, master=None, master_unchanged_seconds=75.0)
    assert why_not_alive(lonely) == ""
    assert why_not_ready(lonely) == "no master for 1 min 15 s"
    assert told(lonely) == [("error", f"{name}: no master for 1 min 15 s")]
    assert why_not_ready(replace(master, role=Role.REMOVED))
    assert why_not_ready(replace(master, recovering=True))
    blank = replace(master, role=Role.UNJOINED, master=None)
    assert told(blank) == [("warning", f"{name}: it belongs to no cluster yet")]


def test_master_reports_unresponsive_and_lagging_followers(master: Status) -> None:
    first, second = master.followers_seconds
    silent = {first: 12.0, second: 0.1}
    assert told(master, followers_seconds=silent) == [
        ("error", f"{first} has not answered the master for 12 s"),
        ("error", "2 of 3 voters are left: one more failure will block all writes"),
    ]
    removed = {**master.followers_seconds, "removed": 100.0}
    assert told(master, followers_seconds=removed) == []
    followers = {first: 5, second: 90_005}
    assert told(master, last_sequence=90_005, followers=followers) == [
        ("warning", f"{first} is 90 000 entries behind and is catching up")
    ]
    follower = replace(master, role=Role.FOLLOWER, master=Member("b", "b:1"))
    assert told(follower, followers_seconds=silent) == []


def test_full_slow_or_corrupt_disk_is_reported(master: Status) -> None:
    name = master.member.id
    assert told(master, disk_full=True, sync_seconds=2.5, damage=("a file",)) == [
        ("error", f"{name}: its disk is full"),
        ("warning", f"{name}: recovered from data corruption: a file"),
    ]
    assert master.directory.endswith(f"/{name}")
    assert master.directory in findings(replace(master, disk_full=True))[0].text
    assert told(master, sync_seconds=2.5) == [
        ("error", f"{name}: its disk has not finished a write for 2.5 s")
    ]
    found = told(master, role=Role.FOLLOWER, recovering=True, damage=("a file",))
    assert found[0] == ("warning", f"{name}: data corruption: a file")


def test_attribute_that_contradicts_its_annotation_is_named(master: Status) -> None:
    [(level, text)] = told(master, mismatched_attributes=["leader", "wei"])
    assert level == "warning"
    assert "contradict the annotations of leader, wei" in text


def test_failing_snapshots_are_reported_as_error(master: Status) -> None:
    text = f"{master.member.id}: no snapshot can be taken, and its log grows: no space"
    assert told(master, snapshot_trouble="no space") == [("error", text)]


@pytest.mark.parametrize(
    ("left_days", "whole_days", "expected"),
    [
        (31, 365, []),
        (29, 365, [("warning", "its certificate expires in 29 d: replace the files")]),
        (3, 365, [("warning", "its certificate expires in 3 d: replace the files")]),
        (0.5, 1, []),
        (0.125, 1, [("warning", "its certificate expires in 3 h: replace the files")]),
        (-1, 365, [("error", "its certificate expired 1 d ago: replace the files")]),
    ],
)
def test_expiring_certificate_is_reported(
    master: Status, left_days: float, whole_days: int, expected: list[tuple[str, str]]
) -> None:
    days = {"now_certificate_seconds": left_days, "now_certificate_whole_seconds": whole_days}
    transport = master.transport | {name: int(86_400 * held) for name, held in days.items()}
    found = [(level, f"{master.member.id}: {text}") for level, text in expected]
    assert told(master, transport=transport) == found


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.0123, "12 ms"),
        (0.9999, "1.0 s"),
        (59.6, "60 s"),
        (60.0, "1 min"),
        (3 * 3600 + 125, "3 h 2 min"),
        (90_000.0, "1 d 1 h"),
    ],
)
def test_durations_are_formatted_with_suitable_units(seconds: float, text: str) -> None:
    assert duration(seconds) == text


def seats(standings):
    """Return members a, b, ...: "v" is a voter, "l" a learner, and "p" one awaiting promotion."""
    return tuple(
        Seat(
            name, "1", f"{name}:1", Standing.VOTER if kind == "v" else Standing.LEARNER, kind == "p"
        )
        for name, kind in zip("abcde", standings, strict=False)
    )


@pytest.mark.parametrize(
    ("standings", "missing", "levels", "lacking"),
    [
        ("v", "", [], 0),
        ("vl", "", [], 0),
        ("vvv", "", [], 0),
        ("vvvl", "", [], 0),
        ("v", "x", ["error"] * 2, 1),
        ("v", "xy", ["error"] * 3, 2),
        ("vv", "x", ["error"] * 2, 1),
        ("vv", "", ["warning"], 1),
        ("vvp", "", ["warning"], 1),
        ("vll", "", ["warning"], 2),
        ("vvv", "xy", ["warning"] * 2, 2),
    ],
)
def test_findings_and_metric_agree_on_missing_voters(master, standings, missing, levels, lacking):
    listed = tuple(Member(name, f"{name}:1") for name in missing)
    status = replace(master, members=seats(standings), missing_members=listed)
    assert [each.level for each in findings(status)] == levels
    assert missing_voters(status) == lacking


@pytest.mark.parametrize(
    ("standings", "priorities", "is_warned"),
    [("vvv", "100", True), ("vvvl", "1001", True), ("vvv", "120", False), ("vl", "10", False)],
)
def test_single_voter_that_can_lead_is_reported(master, standings, priorities, is_warned):
    pairs = zip(seats(standings), priorities, strict=True)
    members = tuple(replace(seat, priority=int(priority)) for seat, priority in pairs)
    warning = ("warning", "only a has a priority above 0: its failure will block all writes")
    assert told(master, members=members) == [warning] * is_warned


def test_unreachable_learner_costs_no_fault_tolerance(master):
    found = told(master, members=seats("vl"), followers_seconds={"b": 12.0})
    assert found == [("error", "b has not answered the master for 12 s")]


def test_unreachable_member_is_reported_with_reason_and_command(master):
    changes = {"followers_seconds": {"b": 12.0}, "connection_errors": {"b": "refused"}}
    text = findings(replace(master, members=seats("vvv"), **changes))[0].text
    assert text.startswith("b has not answered the master for 12 s (b:1: refused). Start it")
    assert text.endswith("`clusterconsensus member replace b b:1`")


def test_transfer_to_silent_member_is_not_reported_as_progress(master):
    transfers = {"b": TransferProgress(2**20, 2**22, None)}
    found = told(master, followers_seconds={"b": 12.0}, transfers=transfers)
    assert found[0][1].endswith("12 s (snapshot transfer: 1.0 of 4.0 MiB (25 %), stalled)")
    assert "is receiving" not in str(found)


STEP = re.compile(
    r".*[.:] (Add|Bring|Check|Delete|Fix|Free|If|Keep|Start|Stop|raise|replace) [^.]*"
)


@pytest.mark.parametrize(
    "changes",
    [
        {"stopped": "broken"},
        {"role": Role.REMOVED},
        {"role": Role.UNJOINED},
        {"role": Role.UNJOINED, "master": None},
        {"role": Role.CANDIDATE, "master": None},
        {"recovering": True, "damage": ("a file",)},
        {"damage": ("a file",)},
        {"diverged": True},
        {"divergence": "results differ"},
        {"disk_full": True},
        {"out_of_files": True},
        {"sync_seconds": 5.0},
        {"snapshot_trouble": "no space"},
        {"mismatched_attributes": ["leader"]},
        {"archive": {"is_too_small": 1}},
        {"store": {"quota_used_percent": 90}},
        {"followers_seconds": {"b": 12.0}},
        {"last_sequence": 90_000},
        {"transfers": {"b": TransferProgress(1, 2, 3.0)}},
        {"members": seats("vv"), "missing_members": (Member("c", "c:1"),)},
        {"members": seats("vvp")},
    ],
    ids="-".join,
)
def test_each_finding_ends_with_the_next_step(master, changes):
    found = findings(replace(master, **{"followers": {"b": 1}, "directory": "/data"} | changes))
    assert found
    assert [each.text for each in found if not STEP.fullmatch(each.text)] == []


def test_only_differing_results_point_to_nondeterminism(master):
    def advice(divergence):
        return str(findings(replace(master, diverged=True, divergence=divergence)))

    assert "deterministic" in advice("its results differ")
    unloadable = advice("the snapshot of sequence 3 cannot be installed: the data is not a store's")
    assert "same program" in unloadable
    assert "deterministic" not in unloadable
