"""Durations and sizes as people type them."""

import math
import random
from decimal import Decimal

import pytest

from clusterconsensus.util.units import parse_duration, parse_size, parse_whole_number


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("10", 10),
        ("1e-3", 0.001),
        ("0s", 0),
        (" 10 S\r", 10),
        ("250ms", 0.25),
        ("1h30m", 5400),
        (".5 days", 43200),
    ],
)
def test_duration_is_converted_to_seconds(text, seconds):
    assert parse_duration(text) == seconds


@pytest.mark.parametrize(
    "text", ["", "s", "-1", "-1s", "nan", "inf", "1h30", "1,5s", "1MiB", "1s!"]
)
def test_invalid_duration_is_rejected(text):
    with pytest.raises(ValueError, match="such as 10s"):
        parse_duration(text)


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("4_096", 4096),
        ("64MiB", 64 << 20),
        ("64 mi", 64 << 20),
        ("2G", 2 << 30),
        ("1.1GB", 1_100_000_000),
    ],
)
def test_size_is_converted_to_bytes(text, size):
    assert parse_size(text) == size


@pytest.mark.parametrize("text", ["", "MiB", "-1", "1.000", "1,5GB", "10s", "1G1M", "9" * 50])
def test_invalid_size_is_rejected(text):
    with pytest.raises(ValueError, match="such as 4096"):
        parse_size(text)


@pytest.mark.parametrize(
    ("text", "size", "warns"),
    [("1.5GiB", 3 << 29, 0), ("0.125kB", 125, 0), ("2.000MB", 2 * 10**6, 1)],
)
def test_point_before_a_unit_is_decimal_and_warns_if_it_could_group(caplog, text, size, warns):
    assert parse_size(text) == size
    assert caplog.text.count("for thousands, write 2_000MB") == len(caplog.records) == warns


@pytest.mark.parametrize("parse", [parse_duration, parse_size])
def test_random_text_gives_a_finite_number_or_a_clear_error(parse):
    rng = random.Random(1)
    errors = set()
    for _ in range(5000):
        try:
            assert (
                0
                <= parse("".join(rng.choices("0199.,e-_ smhkMiB²\0", k=rng.randrange(7))))
                < math.inf
            )
        except ValueError as error:
            errors.add(str(error)[:9])
    assert errors == {"must be a"}


@pytest.mark.parametrize("parse", [parse_whole_number, parse_size])
def test_whole_number_is_read_exactly_in_each_format(parse):
    rng = random.Random(1)
    for _ in range(50):
        number = rng.randrange(10**6, 10 ** rng.randrange(7, 20))
        texts = [f"{number}{end}" for end in (".", ".0", ",0", ".000", ".000000 ", "0E-1")]
        texts += [f"{number:_}".replace("_", separator) for separator in "_., '\xa0"]
        texts += [f"{number:,}.00", f"{Decimal(number):e}"]
        assert set(map(parse, texts)) == {number}


@pytest.mark.parametrize(
    "text", ["10.000", " -1,500", "1.000.0", "1,00,0", "1e-1", "1e999", "1e999999999", "nan", "."]
)
def test_text_without_one_whole_meaning_is_rejected(text):
    with pytest.raises(ValueError, match="must be a"):
        parse_whole_number(text)
