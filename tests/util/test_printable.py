"""Untrusted text is escaped, so that it cannot forge log lines or control a terminal."""

import pytest

from clusterconsensus.util.printable import MAX_CHARACTERS, printable


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("Zoë at [fd00::7]:7001, 'quoted' \\", "Zoë at [fd00::7]:7001, 'quoted' \\"),
        ("a\nCRITICAL forged", "a\\nCRITICAL forged"),
        ("\x1b[31m\x07\x9b", "\\x1b[31m\\x07\\x9b"),
        ("\u202etxt.exe\u2028", "\\u202etxt.exe\\u2028"),
        ("\ud800", "\\ud800"),
        (7, "7"),
    ],
)
def test_control_characters_are_escaped(text: object, shown: str) -> None:
    assert printable(text) == shown
    assert printable(text).isprintable()


def test_long_text_is_truncated() -> None:
    assert printable("x" * MAX_CHARACTERS) == "x" * MAX_CHARACTERS
    assert printable("x" * 3_000_000) == "x" * MAX_CHARACTERS + "... (3000000 characters)"
    assert printable("abc", 2) == "ab... (3 characters)"
