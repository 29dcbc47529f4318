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
        ("0 30 2 * * *", "2027-10-30T12:00Z", "31 02:30+0200, 01 02:30+0100"),
        ("15 30 2 ? * *", "2027-10-31T02:10+01:00", "01 02:30+0100, 02 02:30+0100"),
        ("15 30 2 * * *", "2027-03-28T03:00:05+02:00", "28 03:00+0200, 29 02:30+0200"),
        ("0 30 2,14 * * *", "2027-10-30T23:00Z", "31 02:30+0200, 31 14:30+0100"),
        ("0 30 0/1 * * ?", "2027-10-31T02:10+02:00", "31 02:30+0200, 31 02:30+0100"),
        ("0 30 0-23 * * ?", "2027-10-31T02:10+02:00", "31 02:30+0200, 31 02:30+0100"),
        ("@hourly", "2027-03-28T00:10+01:00", "28 01:00+0100, 28 03:00+0200"),
    ],
)
def test_daylight_saving_time(cron, start, expected):
    table = timetable(None, cron, "Europe/Berlin")
    times = [datetime.fromtimestamp(each, table.zone) for each in ticks(table, start, 2)]
    assert ", ".join(f"{each:%d %H:%M%z}" for each in times) == expected


@pytest.mark.slow
def test_latest_agrees_with_the_sequence_of_ticks():
    rng = random.Random(1)
    changes = {
        "Europe/Berlin": ("2027-03-27T22:00Z", "2027-10-30T22:00Z"),
        "Australia/Lord_Howe": ("2027-04-03T12:00Z", "2027-10-02T12:00Z"),
        "America/Santiago": ("2027-04-04T00:00Z", "2027-09-05T00:00Z"),
    }
    crons = (
        "*/20 * * * *",
        "15,45 0-3,23 * * *",
        "0 */2 * * *",
        "5 10 0-3 * * *",
        "5,50 0,30 0,2 * * *",
    )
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
        ((None, "0 0 30 feb *", None), "none of its months has that day"),
        ((None, "@every 5m", None), "use 'every'"),
        ((None, "@reboot", None), "one of @hourly"),
        ((None, "@daily backup", None), "command"),
        ((None, "0 3 * * * /usr/bin/backup", None), "day-of-week '/usr/bin/backup'.*command"),
        ((None, "0 0 12 * * ? 2030", None), "fields, 7.*year"),
        ((None, "0 12 * * ? *", None), "'[?]' must stand alone.*year"),
        ((None, "0 0 12 ? * 2-6", None), "Quartz.*name the days"),
        ((None, "0 15 10 ? * 6L", None), "friL"),
        ((None, "0 0 9 1-7 * MON", None), "both day fields.*mon#1.*five fields"),
        ((None, "0 0 9 L * 5", None), "both day fields"),
        ((None, "0 3 1 1 * backup", None), "day-of-week 'backup'.*command"),
        ((None, "0 24 * * *", None), "bad hour '24': use 0 to 23"),
        ((None, "0 22-2/2 * * *", None), "wraps around"),
        ((None, "", None), "fields, 0"),
        ((None, "CRON_TZ=Berlin @daily", None), "unknown time zone"),
        ((None, "CRON_TZ=Asia/Tokyo @daily", "UTC"), "Asia/Tokyo, but timezone is UTC"),
        ((None, "1," * 600, None), "limit of 1000"),
        ((None, "@daily", "Europe"), "unknown time zone"),
        ((None, "@daily", "時" * 100), "unknown time zone"),  # too long for a file name
        ((None, "@daily", "../x"), "unknown time zone"),
        ((None, "@daily", 1), "name or a ZoneInfo"),
    ],
)
def test_invalid_rules_are_rejected(arguments, message):
    with pytest.raises((TypeError, ValueError), match=message):
        timetable(*arguments)


@pytest.mark.parametrize(
    ("spelling", "plain"),
    [
        ("@DAILY", "0 0 * * *"),
        ("0 9 * * mon, wed", "0 9 * * 1,3"),
        ("0 9 * * Monday - FRIDAY", "0 9 * * 1-5"),
        ("0 9 * * sat-sun", "0 9 * * 0,6"),
        ("0 9 * * fri-mon,wed", "0 9 * * 0,1,3,5,6"),
        ("0 22-1 1 november-feb *", "0 0,1,22,23 1 1,2,11,12 *"),
        ("0 0 12 * * ?", "0 12 * * *"),
        ("0 0 12 ? * MON#2", "0 12 * * 1#2"),
        ("0 15 10 ? * FRIL", "15 10 * * 5L"),
        ("15 10 * * sundayL,mon,wedl", "15 10 * * 0L,1,3L"),
        ("0 12 ? * 1", "0 12 * * 1"),
        ("0 12 15 * ?", "0 12 15 * *"),
        ("*/60 */24 * * *", "0 0 * * *"),
    ],
)
def test_other_spellings_tick_like_the_plain_one(spelling, plain, caplog):
    found, expected = (
        ticks(timetable(None, each, None), "2027-01-01T00:00Z", 20) for each in (spelling, plain)
    )
    assert found == expected
    assert not caplog.records


@pytest.mark.parametrize("timezone", [None, "Asia/Tokyo"])
@pytest.mark.parametrize("prefix", ["CRON_TZ=Asia/Tokyo ", 'TZ="Asia/Tokyo"\n'])
def test_a_prefix_sets_the_time_zone(prefix, timezone):
    assert timetable(None, prefix + "0 3 * * *", timezone).rule == "0 3 * * * Asia/Tokyo"


@pytest.mark.parametrize(
    "cron",
    [
        "*/120 * * * *",
        "0 */48 * * *",
        "0 0 */45 * *",
        "5/90 * * * * *",
        "0 0 * * Mon/14",
        "15,*/90 * * * *",
    ],
)
@pytest.mark.essential
def test_a_step_beyond_its_field_is_refused(cron):
    with pytest.raises(ValueError, match=r"exceeds \d+, so it gives only one value.*'every'"):
        timetable(None, cron, None)


@pytest.mark.parametrize("cron", ["*/60 * * * *", "*/45 */24 */31 */12 *", "0 0 1-7 * */7"])
def test_a_step_within_its_field_keeps_its_stored_rule(cron):
    assert timetable(None, cron, None).rule == f"{cron} UTC"


@pytest.mark.essential
def test_a_fixed_time_keeps_its_seconds_and_its_stored_rule_and_ticks_once_a_day():
    table = timetable(None, "45,5 30 2 * * *", "Europe/Berlin")
    assert table.rule == "45,5 30 2 * * * Europe/Berlin"
    times = ["10-31T00:30:05", "10-31T00:30:45", "11-01T01:30:05"]
    expected = [datetime.fromisoformat(f"2027-{time}Z").timestamp() for time in times]
    assert ticks(table, "2027-10-30T12:00Z", 3) == expected


def test_a_long_step_in_a_list_selects_the_first_monday():
    found = ticks(timetable(None, "0 0 */100,1-7 * mon", None), "2027-01-01T12:00Z", 2)
    assert found == [
        datetime.fromisoformat(f"2027-{day}T00:00Z").timestamp() for day in ("01-04", "02-01")
    ]


@pytest.mark.slow
def test_random_expressions_tick_or_are_rejected():
    rng, accepted = random.Random(2), 0
    parts = ["*", "*", "1", "5", "31", "0", "-", "/", ",", "L", "LW", "#", "MON", "²", "/2"]
    parts += ["?", " ", "sunday", "@", "TZ="]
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
