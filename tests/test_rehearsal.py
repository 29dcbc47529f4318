"""Each check of the rehearsal accepts a correct history, and reports a fault once."""

import pytest

from rehearsal import resources
from rehearsal.ledger import Count, Keys, Work
from rehearsal.results import FAILURE, PLANNED, Limits, Result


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
        (Result(lost=[11]), 1, 1, 0),
        (Result(lost=[9]), 1, 1, 1),
    ],
)
def test_limits_depend_on_the_step(result, planned, failure, restore):
    steps = (PLANNED, FAILURE, Limits(may_interrupt=True, keeps_writes_before=10))
    found = [len(limits.violations(result, has_time_limits=True)) for limits in steps]
    assert found == [planned, failure, restore]


@pytest.mark.parametrize("resource", resources.TOLERANCES)
def test_steady_growth_is_reported_but_not_a_sawtooth(resource):
    def series(value):
        return [dict.fromkeys(resources.TOLERANCES, 5) | {resource: value(n)} for n in range(90)]

    assert resources.growth(series(lambda n: n % 30)) == []
    [fault] = resources.growth(series(lambda n: n if n else 1000))  # despite an early peak
    assert fault.startswith(f"{resource} still grew from ")
