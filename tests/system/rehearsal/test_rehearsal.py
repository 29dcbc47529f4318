"""Each check of the rehearsal accepts a correct history, and reports a fault once."""

import json

import pytest

from tests.system.cluster_lifecycle.releases import ALL_RELEASES
from tests.system.rehearsal import findings, resources
from tests.system.rehearsal.commands import StepError
from tests.system.rehearsal.crowd import Call, Report
from tests.system.rehearsal.installation import FIRST_LEVEL, FIRST_RELEASE
from tests.system.rehearsal.ledger import Count, Keys, Prices, Work
from tests.system.rehearsal.results import FAILURE, KILLED, NEW_PACKAGES, PLANNED, Limits, Result


def test_the_rehearsal_upgrades_from_the_latest_release():
    assert ALL_RELEASES[-1] == (FIRST_LEVEL, FIRST_RELEASE)


@pytest.mark.parametrize(
    ("stored", "lost"), [({0: 0, 1: 7}, []), ({0: 0, 1: 6}, [5]), ({1: 8}, [0])]
)
def test_a_missing_or_older_key_is_lost(stored, lost):
    keys = Keys(2)
    keys.acknowledged[1] = (7, 5)
    assert keys.lost(stored, read_from=6) == lost
    assert keys.lost(stored, read_from=6) == []


def test_a_write_during_the_read_is_checked_by_the_next_audit():
    keys, count = Keys(1), Count()
    keys.acknowledged[0] = (7, 5)
    count.acknowledge(1, 5)
    assert keys.lost({0: 0}, read_from=4) == count.lost(0, read_from=4) == []
    assert keys.lost({0: 0}, read_from=6) == count.lost(0, read_from=6) == [5]


@pytest.mark.parametrize(
    ("values", "unknown", "total", "lost", "repeated"),
    [
        ([2, 1, 3], 0, 3, [], 0),
        ([1, 2, 3], 0, 2, [2], 0),
        ([1, 2, 2], 0, 2, [1], 0),
        ([1, 3], 0, 3, [], 1),
        ([1, 3], 1, 3, [], 0),
        ([1, 3], 1, 4, [], 1),
    ],
)
def test_each_value_of_a_counter_belongs_to_one_request(values, unknown, total, lost, repeated):
    count = Count()
    count.unknown = unknown
    for time, value in enumerate(values):
        count.acknowledge(value, time)
    assert (count.lost(total, read_from=9), count.repeated(total)) == (lost, repeated)
    assert (count.lost(total, read_from=9), count.repeated(total)) == ([], 0)


@pytest.mark.parametrize(
    ("values", "total", "violations"),
    [
        ([2, 1, 3], 3, []),
        ([1, None, 2], 2, ["failed requests: 1"]),
        ([1, None, 3], 3, ["failed requests: 1"]),
        ([1, 2, 2], 2, ["lost writes: 1"]),
        ([1, 2, 3], 2, ["lost writes: 1"]),
        ([1, 2, 4], 4, ["repeated writes: 1"]),
        ([1, 2, 3], 4, ["repeated writes: 1"]),
    ],
)
def test_each_call_of_a_light_client_must_succeed_and_count_once(values, total, violations):
    result = Report([Call(value, seconds=9) for value in values], total).result()
    assert Limits().violations(result, has_time_limits=True) == violations


@pytest.mark.parametrize(
    ("lines", "faults"),
    [
        ("order 1,tick 10,tick 15,enter 3,leave 3,enter 4,enter 5,leave 5", (0, 0, 0, 0)),
        ("order 2", (1, 0, 0, 0)),
        ("order 1,order 1", (0, 1, 0, 0)),
        ("order 1,tick 10,tick 10", (0, 1, 0, 0)),
        ("order 1,tick 10,tick 25", (0, 0, 2, 0)),
        ("order 1,enter 3,enter 4,leave 4,leave 3", (0, 0, 0, 1)),
        ("order 1,enter 3,leave 3,enter 3,leave 3", (0, 0, 0, 1)),
    ],
)
def test_the_work_file_shows_each_fault(lines, faults):
    work = Work(tick_seconds=5)
    work.orders[1] = 1
    work.read(lines.split(","))
    for expected in (faults, (0, 0, 0, 0)):
        found = (len(work.lost(before=2)), work.repeated(), work.missed_ticks(), work.overlaps())
        assert found == expected


@pytest.mark.parametrize(
    ("result", "planned", "failure", "restore"),
    [
        (Result(longest_seconds=0.9), 0, 0, 0),
        (Result(longest_seconds=1.1), 1, 0, 0),
        (Result(longest_seconds=3.1), 1, 1, 0),
        (Result(failed=2, failed_at=[5, 5.9]), 1, 0, 0),
        (Result(failed=2, failed_at=[5, 8.1]), 2, 1, 0),
        (Result(failed=1, repeated_jobs=1, missed_ticks=1), 3, 0, 0),
        (Result(repeated_writes=1, lock_overlaps=1), 2, 2, 2),
        (Result(wrong_prices=1), 1, 1, 1),
        (Result(lost=[11]), 1, 1, 0),
        (Result(lost=[9]), 1, 1, 1),
    ],
)
def test_limits_depend_on_the_step(result, planned, failure, restore):
    steps = (PLANNED, FAILURE, Limits(may_interrupt=True, keeps_writes_before=10))
    found = [len(limits.violations(result, has_time_limits=True)) for limits in steps]
    assert found == [planned, failure, restore]


@pytest.mark.parametrize(
    ("result", "count"),
    [(Result(longest_seconds=2.9), 0), (Result(longest_seconds=3.1), 1), (Result(failed=1), 1)],
)
@pytest.mark.parametrize("limits", [KILLED, NEW_PACKAGES])
def test_a_kill_or_new_packages_may_delay_requests_but_not_fail_them(limits, result, count):
    assert len(limits.violations(result, has_time_limits=True)) == count


@pytest.mark.parametrize(
    ("sales", "wrong", "is_fixed"),
    [
        ([(100, 1, 2), (100, 11, 12), (120, 13, 14), (120, 15, 16)], 0, True),
        ([(120, 9, 11), (100, 10, 12)], 0, True),  # concurrent sales
        ([(100, 11, 12)], 0, False),
        ([(120, 8, 9)], 1, False),
        ([(120, 11, 12), (100, 13, 14)], 1, True),
        ([(140, 11, 12)], 1, False),
    ],
)
def test_the_fix_comes_into_force_after_the_last_deploy_and_stays(sales, wrong, is_fixed):
    prices = Prices()
    prices.deployed_at = 10
    for sale in sales:
        prices.acknowledge(*sale)
    assert (prices.wrong(), prices.wrong(), prices.fixed_at < 99) == (wrong, 0, is_fixed)


SILENT = ("error", "a has not answered the master for 5 s. Check its host")
FRAGILE = ("error", "2 of 3 voters are left: one more failure will block all writes")


def status_output(found=(SILENT, FRAGILE), **roles):
    members = {
        name: {"role": role} for name, role in ({"b": "master", "c": "follower"} | roles).items()
    }
    listed = [{"level": level, "text": text} for level, text in found]
    return json.dumps({"findings": listed, "members": {"a": {"silent": "no response"}} | members})


@pytest.mark.parametrize(
    ("exit_status", "output", "fault"),
    [
        (0, status_output(), "exited with 0 instead of 1"),
        (1, status_output([SILENT]), "the findings are"),
        (1, status_output([FRAGILE, SILENT]), "the findings are"),
        (1, status_output([SILENT, ("warning", FRAGILE[1])]), "the findings are"),
        (1, status_output([SILENT, FRAGILE, ("warning", "c: late")]), "the findings are"),
        (1, status_output(b="follower"), "the roles are"),
        (1, status_output(c="unjoined"), "the roles are"),
        (1, status_output(a="follower"), "the roles are"),
        (1, "ModuleNotFoundError", "printed ModuleNotFoundError"),
    ],
)
def test_status_must_have_exactly_the_expected_result(exit_status, output, fault):
    findings.HOST_DOWN.check("store", 1, status_output())
    with pytest.raises(StepError, match=fault):
        findings.HOST_DOWN.check("store", exit_status, output)


def test_only_the_till_reports_a_version_that_is_held_back():
    held_back = ("warning", "c holds the state at version 1: it declares version 1. Update it")
    outputs = {
        "store": status_output([], a="follower"),
        "till": status_output([held_back], a="follower"),
    }
    for cluster, other in (("store", "till"), ("till", "store")):
        findings.HELD_BACK.check(cluster, 0, outputs[cluster])
        with pytest.raises(StepError, match="the findings are"):
            findings.HELD_BACK.check(cluster, 0, outputs[other])


@pytest.mark.parametrize("counter", ["divergences", "repairs"])
def test_a_divergence_or_a_repair_is_reported(counter):
    status = {"cluster": "till", "member": {"id": "b"}, "divergences": 0, "repairs": 0}
    findings.check_never_repaired(status)
    with pytest.raises(StepError, match="b of the till has diverged"):
        findings.check_never_repaired(status | {counter: 1})


@pytest.mark.parametrize("level", [4, 6])
def test_a_member_at_another_feature_level_is_reported(level):
    status = {"cluster": "till", "member": {"id": "b"}, "feature_level": 5}
    findings.check_level([status, status], 5)
    with pytest.raises(StepError, match=f"b of the till is at feature level {level} instead of 5"):
        findings.check_level([status, status | {"feature_level": level}], 5)


@pytest.mark.parametrize("resource", resources.TOLERANCES)
def test_steady_growth_is_reported_but_not_a_sawtooth(resource):
    def series(value):
        return [dict.fromkeys(resources.TOLERANCES, 5) | {resource: value(n)} for n in range(90)]

    assert resources.growth(series(lambda n: n % 30)) == []
    [fault] = resources.growth(series(lambda n: n if n else 1000))  # despite an early peak
    assert fault.startswith(f"{resource} still grew from ")


@pytest.mark.parametrize(
    ("extra", "seconds", "is_reported"),
    [(30, 80, False), (9, 120, True), (8, 600, False), (9, 600, True)],
)
@pytest.mark.parametrize("ends_with_the_run", [False, True])
def test_descriptors_are_reported_if_they_outlast_idle_connections(
    extra, seconds, is_reported, ends_with_the_run
):
    start = 1800 - seconds if ends_with_the_run else 1200
    counts = (130 + extra * (start <= second < start + seconds) for second in range(1800))
    series = [dict.fromkeys(resources.TOLERANCES, 5) | {"descriptors": each} for each in counts]
    assert bool(resources.growth(series)) == is_reported


@pytest.mark.parametrize(
    ("files", "mib"),
    [
        ({"a/journal-1.log": (4, 0), "a/journal-2.log": (1, 3), "a/journal-3.log": (0, 4)}, 5),
        ({"a/journal-1.log": (1, 3), "a/journal-2.log.new": (0, 2), "b/journal-1.log": (2, 2)}, 3),
        ({"a/journal-1.log": (0, 4), "a/journal-2.log": (0, 4), "a/journal-3.log": (0, 4)}, 4),
        ({"a/snapshot-1.snap": (1, 1), "a/snapshot-2.snap.new": (1, 0), "a/other": (0, 2)}, 5),
    ],
)
def test_disk_use_omits_only_the_space_that_a_journal_preallocates(tmp_path, files, mib):
    for name, (written, blank) in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(b"x" * written * resources.MIB + bytes(blank * resources.MIB))
    assert resources.sample([], tmp_path)["disk, MiB"] == mib
