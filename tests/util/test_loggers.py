"""A user's text stays text in a logged traceback."""

import logging

import pytest

from clusterconsensus.util.loggers import EscapingFormatter

FORGED = "ada\n2027-01-04 10:30:00,000 INFO forged \x1b[31m\r\u202e\x85"


def formatted(error, formatter=EscapingFormatter):
    try:
        raise error
    except Exception as raised:
        return formatter().formatException((type(raised), raised, raised.__traceback__))


def with_note(text):
    error = ValueError()
    error.add_note(text)
    return error


def with_cause(text):
    error = ValueError()
    error.__cause__ = OSError(text)
    return error


@pytest.mark.essential
@pytest.mark.parametrize(
    "make", [ValueError, with_note, with_cause, lambda text: ExceptionGroup(text, [OSError(text)])]
)
def test_text_of_an_exception_forges_no_record_and_has_no_control_character(make):
    text = formatted(make(FORGED))
    assert r"forged \x1b[31m\r" in text
    assert all(line.isprintable() and not line.startswith("2027") for line in text.split("\n"))


def test_ordinary_traceback_is_unchanged():
    assert formatted(with_cause("caf\u00e9")) == formatted(
        with_cause("caf\u00e9"), logging.Formatter
    )


def test_long_message_keeps_each_line():
    rows = [f"row {number}: the price is missing" for number in range(1_000)]
    assert formatted(ValueError("\n".join(rows))).endswith("\n    ".join(rows))
