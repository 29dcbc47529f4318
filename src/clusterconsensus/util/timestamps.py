"""Reads a date and a time as people type them, and as logs and other programs print them.

A text with two possible meanings is refused: ``10.30``, ``10:30-11:00``, ``1/4/2027``, a date
without a year, or the name of a foreign zone. ``datetime.fromisoformat`` would not do, because it
reads ``10.30`` as ten o'clock, and differs between versions of Python.
"""

import re
import time
from collections.abc import Mapping
from datetime import datetime, timedelta, timezone

_MONTHS = (
    *("january", "february", "march", "april", "may", "june"),
    *("july", "august", "september", "october", "november", "december"),
)
_WEEKDAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_UTC_NAMES = ("z", "ut", "utc", "gmt")

_WEEKDAY = r"(?:(?P<weekday>[a-z]{3,9})\.?,? )?"
_YEAR = r"(?P<year>\d{4})"
_MONTH_NAME = r"(?P<month>[a-z]{3,9})\.?"
_DAY = r"(?P<day>\d\d?)"
_DATES = (
    rf"{_YEAR}(?P<mark>[-/])(?P<month>\d\d?)(?P=mark){_DAY}",
    rf"{_DAY}[-/ ]{_MONTH_NAME}[-/ ]{_YEAR}",
    rf"{_MONTH_NAME} {_DAY},? {_YEAR}",
)
_CLOCK = (
    r"(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?"
    r"(?: ?(?P<half>[ap])m)?"
)
_OFFSET = (
    r"(?P<base>utc|gmt)?(?P<sign>[-+])(?P<offset>(?:0?\d|1[0-4])(?::?(?:00|15|30|45))?)"
    r"(?:(?<=gmt[-+]\d{4}) \([^()]+\))?"  # JavaScript adds the zone's name
)
_ZONE = rf"(?:(?P<space> )?(?:{_OFFSET}|(?P<zone>[a-z]{{1,5}})))?"
_LAYOUTS = (
    *(f"{date}(?:(?P<separator>[t:]|,? ){_CLOCK}{_ZONE})?" for date in _DATES),
    f"{_MONTH_NAME} {_DAY} {_CLOCK}{_ZONE} {_YEAR}",  # date
    f"{_DAY} {_MONTH_NAME} {_CLOCK}{_ZONE} {_YEAR}",  # date, in Britain
    f"{_MONTH_NAME} {_DAY} {_CLOCK} {_YEAR}{_ZONE}",  # git
)
"""They are compiled on demand, because every command imports this module."""
_UNIX_TIME = r"@(\d{1,11}(?:\.\d+)?)"


def parse_timestamp(text: str) -> float | None:
    """Return the Unix time that a text with single spaces names, or None if it has another form.

    A time without a zone is local.

    Raises:
        ValueError: the text has a known form, but its zone or its offset is uncertain.
    """
    lowered = text.lower()
    if found := re.fullmatch(_UNIX_TIME, lowered, re.ASCII):
        return float(found[1])
    for layout in _LAYOUTS:
        if found := re.fullmatch(_WEEKDAY + layout, lowered, re.ASCII):
            fields = {name: value for name, value in found.groupdict().items() if value}
            if "offset" in fields and not _is_plain_offset(fields):
                return None
            try:
                times = _unix_times(_wall_time(fields), fields)
            except ValueError, OverflowError, OSError:
                return None
            if len(times) == 1:
                return times.pop()
            if zone := fields.get("zone"):
                raise ValueError(
                    f"{zone.upper()} in {text!r} is not the local time zone at that time: write an "
                    "offset instead, as in '2027-01-04 10:30 +01:00'"
                )
            raise ValueError(
                f"{text!r} occurs twice or never in the local time zone: add a zone, such as +01:00"
            )
    return None


def _is_plain_offset(fields: Mapping[str, str]) -> bool:
    """Return False if an offset could be an amount (``10:30 -10``) or an end (``10:30-11:00``)."""
    if "base" in fields:
        return True
    digits = len(fields["offset"].replace(":", ""))
    if "second" in fields or fields.get("separator") == "t":  # as programs print a time
        return digits in (2, 4)
    return digits == 4 and ("space" in fields or fields["sign"] == "+")


def _wall_time(fields: Mapping[str, str]) -> datetime:
    """Return the date and the time without a zone. Raise ``ValueError`` if they do not exist."""
    month = fields["month"]
    number = int(month) if month.isdigit() else _index_of(month, _MONTHS) + 1
    day = datetime(int(fields["year"]), number, int(fields["day"]))
    if "weekday" in fields and _index_of(fields["weekday"], _WEEKDAYS) != day.weekday():
        raise ValueError("the weekday contradicts the date")
    hour, minute, second = (int(fields.get(name, 0)) for name in ("hour", "minute", "second"))
    microsecond = int(fields.get("fraction", "")[:6].ljust(6, "0"))
    if "half" in fields:
        if not 1 <= hour <= 12:
            raise ValueError("the hour contradicts AM or PM")
        hour = hour % 12 + (12 if fields["half"] == "p" else 0)
    if (hour, minute, second, microsecond) == (24, 0, 0, 0):
        return day + timedelta(days=1)
    return day.replace(hour=hour, minute=minute, second=second, microsecond=microsecond)


def _index_of(word: str, names: tuple[str, ...]) -> int:
    """Return the index of the name that begins with a word, or raise ``ValueError``."""
    return [name.startswith(word) for name in names].index(True)


def _unix_times(wall: datetime, fields: Mapping[str, str]) -> set[float]:
    """Return the meanings of a time: two for a local one while daylight saving time changes."""
    zone = fields.get("zone")
    if "offset" in fields or zone in _UTC_NAMES:
        digits = fields.get("offset", "00").replace(":", "")
        digits = ("0" * (len(digits) % 2) + digits).ljust(4, "0")
        offset = timedelta(hours=int(digits[:2]), minutes=int(digits[2:]))
        signed = -offset if fields.get("sign") == "-" else offset
        return {wall.replace(tzinfo=timezone(signed)).timestamp()}
    times = {wall.timestamp(), wall.replace(fold=1).timestamp()}
    if zone is None:
        return times
    return {
        each
        for each in times
        if time.localtime(each).tm_zone.lower() == zone
        and time.localtime(each).tm_hour == wall.hour
    }
