"""A moment is read as it was meant, or refused with an example."""

import random
import time
from datetime import UTC, datetime, timedelta, timezone

import pytest

from clusterconsensus.util.moments import AtEntry, AtTime, parse_moment, time_text

HALF_PAST_TEN = datetime(2027, 1, 4, 10, 30, tzinfo=UTC).timestamp()


@pytest.fixture(autouse=True)
def berlin(monkeypatch):
    with monkeypatch.context() as patched:
        patched.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    "text",
    [
        "2027-01-04T10:30:00Z",
        "2027-01-04t10:30z",
        "2027-01-04 12:30+02:00",
        " 2027-01-04T11:30\n",
        "2027-1-4 11:30",
        "2027-01-04 11:30:00,000",  # logging
        "2027-01-04T10:30:00.000000000Z",  # Docker
        "2027-01-04 05:30:00-05",  # PostgreSQL
        "2027-01-04 11:30:00.000 CET",
        "2027-01-04 11:30:00 +0100",  # git --date=iso
        "Mon Jan 4 11:30:00 2027 +0100",
        "Mon Jan  4 11:30:00 CET 2027",  # date
        "Mon Jan  4 10:30:00 AM UTC 2027",
        "Mon  4 Jan 10:30:00 GMT 2027",
        "Mon 04 Jan 2027 11:30:00 AM CET",
        "Mon, 04 Jan 2027 10:30:00 GMT",
        "Mon Jan  4 11:30:00 2027",
        "Mon 2027-01-04 11:30:00 CET",  # systemd
        "2027-01-04T11:30:00+0100",
        "Jan 04 11:30:00 2027",
        "Mon Jan 04 2027 11:30:00 GMT+0100 (Central European Standard Time)",  # JavaScript
        "2027/01/04 11:30:00",
        "[04/Jan/2027:10:30:00 +0000]",
        "04-Jan-2027 11:30:00.000",  # Tomcat
        '"2027-01-04T10:30:00.000Z",',
        "(2027-01-04T10:30:00.000Z)",
        "\u200e2027\u201101\u201104\u00a009:30\u00a0\u221201:00",
        "2027-01-03T24:00-10:30",
        "2027-01-04 12:30 AM -10:00",
        "2027-01-04 12:30 PM +02:00",
        "2027-01-04T05:30-05:00",  # date -Iminutes
        "Mon Jan  4 14:30:00 +04 2027",
        "2027-01-04 16:00 UTC+5:30",
        "@1799058600",
    ],
)
def test_unambiguous_time_is_read(text):
    assert parse_moment(text) == AtTime(HALF_PAST_TEN)


@pytest.mark.essential
@pytest.mark.parametrize(
    "text",
    [
        *("", "30", "20270104", "1799066897", "entry:", "entry:7 8", "-5m", "nan", "10:30"),
        *("2027-01-04 10.30", "2027-01-04_10-15", "2027-01-04T10-05", "2027-01-04 10,5"),
        *("2027-01-04 10:30.5", "2027-01-04 10:30-45", "2027-01-04+01:00", "2027-01-04 10h30"),
        *("1/4/2027, 10:30:00 AM", "04.01.2027 10:30", "Jan 04 10:30:00", "27-01-04 10:30"),
        *("2027-01-04 13:30 PM", "2027-01-04 0:30 AM", "2027-01-04 10:30 +0100 PM"),
        *("Tue 2027-01-04 10:30", "2027-02-30", "2027-01-04 24:01", "2027-01-04 10:60"),
        *(
            f"2027-01-04 10:30{rest}"
            for rest in (" -5 min", " +10 sec", " +2 hours", " -5", " -10")
        ),
        *(f"2027-01-04 10:30{rest}" for rest in ("\u201311:00", " \u201311:00", "-11:00", "-11")),
        *(f"2027-01-04T10:30:00{rest}" for rest in (" -10 min", "\u201311:00", "-11:00:00", " -5")),
        *("2027-01-04 10:30 -10:00 hours", "2027-01-04 10:30 -05 (minutes)", "2027-01-04 1030"),
        *("2027-01-04010:30", "2027-01-04T10:30:00." + "0" * 100_000),
    ],
    ids=lambda text: text[:40],
)
def test_ambiguous_or_invalid_text_is_refused_with_examples(text):
    with pytest.raises(ValueError, match=r"entry:711.*2027-01-04T10:30:00"):
        parse_moment(text)


@pytest.mark.parametrize("text", ["2027-10-31 02:30", "2027-03-28 02:30"])
def test_local_time_that_is_not_unique_is_refused(text):
    with pytest.raises(ValueError, match="add a zone"):
        parse_moment(text)


def test_name_of_the_local_zone_selects_one_of_two_times():
    summer, winter = (parse_moment(f"2027-10-31 02:30 {zone}") for zone in ("CEST", "CET"))
    assert (summer, winter) == tuple(parse_moment(f"2027-10-31T0{hour}:30Z") for hour in (0, 1))


@pytest.mark.parametrize(
    "text", ["2027-01-04 10:30 IST", "2027-07-04 10:30 CET", "2027-03-28 02:30 CEST"]
)
def test_zone_that_was_not_the_local_one_is_refused(text):
    with pytest.raises(ValueError, match="write an offset"):
        parse_moment(text)


@pytest.mark.parametrize(
    "text",
    [
        "entry:711",
        "Entry: 711",
        "entry 711",
        "entry:711 (2027-01-04T10:30:00.000Z)",
        "entry:711  2027-01-04T10:30:00.000Z",
    ],
)
def test_entry_is_read_as_the_commands_print_it(text):
    assert parse_moment(text) == AtEntry(711)


@pytest.mark.parametrize("text", ["1h30m", "1.5 hours", "90\u00a0minutes ago"])
def test_age_is_a_time(monkeypatch, text):
    monkeypatch.setattr(time, "time", lambda: 10_000.0)
    assert parse_moment(text) == AtTime(4_600.0)


def test_printed_time_is_never_after_its_entry():
    assert parse_moment(time_text(1_800_000_000.9999997)).time == 1_800_000_000.999


def random_time(rng):
    zone = timezone(timedelta(minutes=15 * rng.randrange(-48, 57)))
    return datetime.fromtimestamp(rng.randrange(10**9, 3 * 10**9), zone)


def test_random_times_are_read_in_every_format():
    rng = random.Random(0)
    dates = ["%Y-%m-%d", "%Y/%m/%d", "%a, %d %b %Y", "%A %B %d, %Y", "%d/%b/%Y"]
    clocks = ["%H:%M:%S", "%I:%M:%S %p", "%H:%M:%S.%f"]
    for _ in range(300):
        moment = random_time(rng)
        layout = f"{rng.choice(dates)} {rng.choice(clocks)}{rng.choice(['', ' ', ' GMT'])}%z"
        text = moment.strftime(layout).replace(" ", rng.choice([" ", "  ", "\u00a0", "\t"]))
        assert parse_moment(text) == AtTime(moment.timestamp()), text


def test_random_iso_times_are_read_as_python_reads_them():
    rng = random.Random(0)
    for _ in range(300):
        moment = random_time(rng).replace(microsecond=rng.randrange(10**6))
        precision = rng.choice(["minutes", "seconds", "milliseconds", "microseconds"])
        text = moment.isoformat("T" if precision == "minutes" else rng.choice("Tt "), precision)
        assert parse_moment(text) == AtTime(datetime.fromisoformat(text).timestamp()), text


def test_fuzzed_text_is_a_printable_moment_or_a_value_error():
    rng = random.Random(0)
    words = ["2027-01-04", "0001-01-01", "9999-12-31", "Jan", "4", "24:00", "10:30", "00", "PM"]
    words += ["entry:", "9" * 30, "h", "CET", "\u0663", "\ud800", *" T:.,-+@Z()[\0"]
    accepted = 0
    for _ in range(2_000):
        try:
            moment = parse_moment("".join(rng.choices(words, k=rng.randrange(6))))
        except ValueError:
            continue
        accepted += bool(str(moment))
    assert accepted > 10
