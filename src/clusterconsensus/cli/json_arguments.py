"""Reads the arguments of a method from the command line.

An argument is JSON, or else a string. Text that was probably meant as something else is refused,
because a method with a string parameter would accept it.
"""

import json
import re
import sys
from collections.abc import Sequence

from clusterconsensus.errors import SettingsError
from clusterconsensus.util.floats import is_rounded
from clusterconsensus.util.limited_input import read_stream

MAX_INPUT_BYTES = 16 * 2**20
"""The admin listener accepts no larger request."""
QUOTING = "quote JSON for the shell, as in '{\"count\": 2}', '[1, 2]', or '\"7\"' for a string"

_PYTHON_CONSTANTS = {"None": "null", "True": "true", "False": "false"}
_BEGINS_AS_JSON = re.compile(r"""\s*[{\["'\u2018\u2019\u201c\u201d\u201e]""")
_NAMED = re.compile(r"[^\W\d]\w*=[^=]")


def parse_arguments(texts: Sequence[str]) -> list[object]:
    """Return the value of each argument, or raise ``SettingsError``."""
    if texts.count("-") > 1:
        raise SettingsError("only one argument can be '-', which is standard input")
    values = []
    for number, text in enumerate(texts, 1):
        try:
            values.append(_from_input() if text == "-" else _from_text(text))
        except (ValueError, RecursionError) as error:
            raise SettingsError(f"failed to read argument {number}: {error}") from None
    return values


def _from_text(text: str) -> object:
    text = text.removeprefix("\ufeff")  # the byte order mark of a file, from "$(cat order.json)"
    try:
        return _loads(text)
    except json.JSONDecodeError as error:
        if _BEGINS_AS_JSON.match(text):
            raise ValueError(f"{text:.80} is not JSON ({error.msg}): {QUOTING}") from None
    as_string = f"or '{json.dumps(text[:80], ensure_ascii=False)}' for a string"
    if text in _PYTHON_CONSTANTS:
        raise ValueError(f"{text} is not JSON: write {_PYTHON_CONSTANTS[text]}, {as_string}")
    if _NAMED.match(text):
        raise ValueError(f"arguments are positional: write only the value, {as_string}")
    return text


def _from_input() -> object:
    if sys.stdin is None:
        raise ValueError("standard input is closed")
    try:
        return _loads(read_stream(sys.stdin.buffer, MAX_INPUT_BYTES))
    except OSError as error:
        raise ValueError(f"standard input is unusable: {error.strerror}") from None
    except json.JSONDecodeError as error:
        raise ValueError(f"standard input is not JSON: {error}") from None


def _loads(text: str | bytes) -> object:
    return json.loads(text, parse_float=_exact_float)


def _exact_float(text: str) -> float:
    """Parse a number, unless that would round it, as it might an amount for a ``Decimal``."""
    value = float(text)
    if is_rounded(text):
        raise ValueError(
            f"a float cannot hold {text:.80}: write {value!r}, or '\"{text:.80}\"' for a Decimal"
        )
    return value
