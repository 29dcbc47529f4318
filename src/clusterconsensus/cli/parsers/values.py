"""Argument types: each converts the text of an option, or explains what it must be."""

from __future__ import annotations

import argparse
import math
import re
from collections.abc import Callable

from clusterconsensus.errors import TransportError
from clusterconsensus.paths import expand_home
from clusterconsensus.transport.address import parse_address
from clusterconsensus.units import parse_duration, parse_size

_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")
_URL = re.compile(r"https?://([^/]*)/?", re.IGNORECASE)

path = expand_home


def name(text: str) -> str:
    """Parse the name of a cluster or a member."""
    if not _NAME.fullmatch(text):
        raise argparse.ArgumentTypeError(
            f"must be 1 to 64 letters, digits, '.', '_' or '-', not {text!r}"
        )
    return text


def address(text: str) -> str:
    """Parse ``host:port`` or ``http://host:port``; return ``host:port``."""
    text = text.strip()
    if "," in text:
        raise argparse.ArgumentTypeError(f"must be one HOST:PORT, not the list {text!r}")
    if text.lower().startswith("https://"):  # dropping the scheme would only suggest encryption
        raise argparse.ArgumentTypeError(
            f"write {text!r} as HOST:PORT; TLS is enabled by --certificate, --key and --authority"
        )
    if url := _URL.fullmatch(text):
        text = url[1]
    try:
        parse_address(text)
    except TransportError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return text


def boolean(text: str) -> bool:
    """Parse ``true`` or ``false``, or one of their usual synonyms."""
    if text.lower() in ("true", "yes", "on", "1"):
        return True
    if text.lower() in ("false", "no", "off", "0"):
        return False
    raise argparse.ArgumentTypeError(f"must be true or false, not {text!r}")


def whole_number(lowest: int, highest: int) -> Callable[[str], int]:
    """Return a parser for an integer between two inclusive bounds."""

    def parse(text: str) -> int:
        try:
            number = int(text)
        except ValueError:
            number = lowest - 1
        if not lowest <= number <= highest:
            raise argparse.ArgumentTypeError(
                f"must be a whole number from {lowest} to {highest}, not {text!r}"
            )
        return number

    return parse


def duration(text: str) -> float:
    """Parse seconds, or a duration with units such as ``250ms`` or ``1h30m``."""
    try:
        return parse_duration(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def duration_between(
    lowest: float, highest: float, unit: str = "seconds"
) -> Callable[[str], float]:
    """Return a parser for a bounded duration. Bounds, bare numbers and results are in ``unit``."""

    def parse(text: str) -> float:
        try:
            number = parse_duration(text, unit) / parse_duration("1", unit)
        except ValueError:
            number = math.nan
        if not lowest <= number <= highest:
            raise argparse.ArgumentTypeError(
                f"must be a number of {unit} from {lowest:g} to {highest:g}, not {text!r}"
            )
        return number

    return parse


def size(text: str) -> int:
    """Parse bytes, or a size with a unit such as ``64MiB``."""
    try:
        return parse_size(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
