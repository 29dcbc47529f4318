"""The times of a schedule's ticks."""

import random
import sys
from datetime import datetime, timedelta

import pytest

from clusterconsensus.store.recipes.timetable import timetable


def ticks(table, start, count):
    time = datetime.fromisoformat(start).timestamp()
    return [time := table.after(time) for _ in range(count)]


@pytest.mark.parametrize(
    ("cron", "start", "expected"),
    [
        ("30 2 * * *", "2027-03-27T12:00Z", "28 03:00+0200, 29 02:30+0200"),
        ("0,30 2 * * *", "2027-03-27T12:00Z", "28 03:00+0200, 29 02:00+0200"),
        ("30 2 * * *", "2027-10-30T12:00Z", "31 02:30+0200, 01 02:30+0100"),
        ("30 2 * * *", "2027-10-31T02:10+01:00", "01 02:30+0100, 02 02:30+0100"),
        ("30 * * * *", "2027-10-31T02:10+02:00", "31 02:30+0200, 31 02:30+0100"),
        ("@hourly", "2027-03-28T00:10+01:00", "28 01:00+0100, 28 03:00+0200"),
    ],
)
def test_daylight_saving_time(cron, start, expected):
    table = timetable(None, cron, "Europe/Berlin")
    times = [datetime.fromtimestamp(each, table.zone) for each in ticks(table, start, 2)]
    assert ", ".join(f"{each:%d %H:%M%z}" for each in times) == expected


def test_latest_agrees_with_the_sequence_of_ticks():
    rng = random.Random(1)
    changes = {
        "Europe/Berlin": ("2027-03-27T22:00Z", "2027-10-30T22:00Z"),
        "Australia/Lord_Howe": ("2027-04-03T12:00Z", "2027-10-02T12:00Z"),
        "America/Santiago": ("2027-04-04T00:00Z", "2027-09-05T00:00Z"),
    }
    crons = ("*/20 * * * *", "15,45 0-3,23 * * *", "0 */2 * * *", "5 10 0-3 * * *")
    cases = [
        (timetable(None, cron, zone), start)
        for zone, starts in changes.items()
        for start in starts
        for cron in crons
    ]
    for every in (0.01, 0.333, timedelta(days=7)):
        cases.append((timetable(every, None, None), "2027-01-01T00:00Z"))
    for table, start in cases:
        times = ticks(table, start, 12)
        assert times == sorted(set(times))
        for end in (*times, *(rng.uniform(times[0], times[-1]) for _ in range(5))):
            expected = max((each for each in times[1:] if each <= end), default=None)
            assert table.latest(times[0], end) == expected, table.rule
        assert table.latest(0, times[3]) == times[3]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((None, None, None), "exactly one"),
        ((1, "@daily", None), "exactly one"),
        ((0, None, None), "at least 0.01"),
        ((float("nan"), None, None), "finite"),
        (("60", None, None), "number of seconds"),
        ((60, None, "UTC"), "only to 'cron'"),
        ((None, 5, None), "must be a str"),
        ((None, "61 * * * *", None), "bad minute"),
        ((None, "0 0 */31 * MON#5", None), "never matches"),
        ((None, "1," * 600, None), "limit of 1000"),
        ((None, "@daily", "Europe"), "unknown time zone"),
        ((None, "@daily", "../x"), "unknown time zone"),
        ((None, "@daily", 1), "name or a ZoneInfo"),
    ],
)
def test_invalid_rules_are_rejected(arguments, message):
    with pytest.raises((TypeError, ValueError), match=message):
        timetable(*arguments)


def test_random_expressions_tick_or_are_rejected():
    rng, accepted = random.Random(2), 0
    parts = ["*", "*", "1", "5", "31", "0", "-", "/", ",", "L", "LW", "#", "MON", "²", "/2"]
    for _ in range(3000):
        fields = ["*"] * rng.choice((5, 6))
        fields[rng.randrange(len(fields))] = "".join(rng.choices(parts, k=rng.randint(1, 4)))
        try:
            table = timetable(None, " ".join(fields), None)
        except ValueError:
            continue
        accepted += 1
        assert table.after(1.8e9) > 1.8e9
    assert accepted > 100


def test_only_cron_needs_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "cronsim", None)
    assert timetable(60, None, None).after(60) == 120
    with pytest.raises(ImportError, match=r"clusterconsensus\[cron\]"):
        timetable(None, "@daily", None)
