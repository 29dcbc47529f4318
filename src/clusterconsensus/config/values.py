"""Parsers of option values. Each raises a ``ValueError`` that explains what the text must be."""

import math
import os
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from clusterconsensus.errors import SettingsError, TransportError
from clusterconsensus.settings import Settings
from clusterconsensus.transport.address import parse_address
from clusterconsensus.transport.tls import Tls
from clusterconsensus.util.names import NAME
from clusterconsensus.util.units import (
    parse_duration,
    parse_size,
    parse_whole_number,
    separator_hint,
)

TLS_FILES = ("certificate", "key", "authority")

_URL = re.compile(r"https?://([^/]*)/?", re.IGNORECASE)
_EARLIER_GRANT = re.compile(r"=\s*(read|submit|admin)\b")
"""An earlier item of a list, which would become part of a common name."""
_DEFAULT_SETTINGS = Settings()


def name(text: str) -> str:
    """Parse the name of a cluster or a member."""
    if not NAME.fullmatch(text):
        raise ValueError(f"must be 1 to 64 letters, digits, '.', '_' or '-', not {text!r:.200}")
    return text


def address(text: str) -> str:
    """Parse ``host:port`` or ``http://host:port``; return ``host:port``."""
    text = text.strip()
    if "," in text:
        raise ValueError(f"must be one HOST:PORT, not the list {text!r:.200}")
    # Accepting this would suggest encryption, which the scheme does not enable.
    if is_https(text):
        raise ValueError(
            f"write {text!r:.200} as HOST:PORT; TLS is enabled by the certificate, key and "
            "authority"
        )
    if url := _URL.fullmatch(text):
        text = url[1]
    try:
        parse_address(text)
    except TransportError as error:
        raise ValueError(str(error)) from None
    return text


def is_https(text: str) -> bool:
    """Return whether an address is a URL that requires TLS."""
    return text.lower().startswith("https://")


def host_and_port(text: str) -> str:
    """Parse an address to connect to, which may also be ``https://host:port``."""
    return address(f"http{text[5:]}" if is_https(text) else text)


def is_path(text: str) -> bool:
    """Return whether an address names a Unix socket or a member's directory."""
    return text.startswith(("/", "~", ".", "unix:/")) or (
        ":" not in text and ("/" in text or os.path.exists(text))
    )


def addresses(text: str) -> list[str]:
    """Split and validate the addresses to connect to. URLs keep their scheme; a path is alone."""
    if is_path(text):
        return [text]
    found = re.sub("[,;]", " ", text).split()
    for each in found:
        host_and_port(each)
    return found


def items(text: str) -> list[str]:
    """Split a list at commas, semicolons and line ends."""
    return [item for each in re.split(r"[,;\n]", text) if (item := each.strip())]


def members(text: str) -> dict[str, str]:
    """Parse a member list such as ``a=10.0.0.1:7001,b=10.0.0.2:7001``."""
    pairs = []
    for item in items(text):
        id, equals, rest = map(str.strip, item.partition("="))
        if not equals or "=" in rest:
            raise ValueError(
                f"invalid member {item!r:.200}: write the list as a=HOST:PORT,b=HOST:PORT"
            )
        pairs.append((name(id), address(rest)))
    if not pairs:
        raise ValueError("the list is empty: write it as a=HOST:PORT,b=HOST:PORT")
    return by_member(pairs)


def by_member(pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the address of each member; no member may occur twice."""
    found: dict[str, str] = {}
    for id, member_address in pairs:
        if id in found:
            raise ValueError(f"member {id!r} is named twice")
        found[id] = member_address
    return found


def boolean(text: str) -> bool:
    """Parse ``true`` or ``false``, or one of their usual synonyms."""
    if text.lower() in ("true", "yes", "on", "1"):
        return True
    if text.lower() in ("false", "no", "off", "0"):
        return False
    raise ValueError(f"must be true or false, not {text!r:.200}")


def event_loop(text: str) -> str:
    """Parse the kind of an event loop."""
    if text not in ("auto", "asyncio", "uvloop"):
        raise ValueError(f"must be auto, asyncio or uvloop, not {text!r:.200}")
    return text


def whole_number(lowest: int, highest: int) -> Callable[[str], int]:
    """Return a parser for an integer between two inclusive bounds."""

    def parse(text: str) -> int:
        try:
            number = parse_whole_number(text)
        except ValueError:
            number = lowest - 1  # out of range, so that it gets the same error
        if not lowest <= number <= highest:
            raise ValueError(
                f"must be a whole number from {lowest} to {highest}, not {text!r:.80}"
                f"{separator_hint(text)}"
            )
        return number

    return parse


def settings(text: str) -> list[tuple[str, float | str]]:
    """Parse ``NAME=VALUE,...``; convert durations to seconds and sizes to bytes."""
    return [_setting(each) for each in items(text) or [text]]


def setting_name(text: str) -> str:
    """Return the name of the setting in one ``NAME=VALUE``."""
    return text.partition("=")[0].strip().replace("-", "_")


def _setting(text: str) -> tuple[str, float | str]:
    """Parse one ``NAME=VALUE`` into the setting's name and its value without a unit."""
    _, equals, value = map(str.strip, text.partition("="))
    if not equals:
        hint = "; a comma ends a value, so write 10_000 or 0.5" if text[:1].isdigit() else ""
        raise ValueError(f"must be NAME=VALUE, not {text!r:.200}{hint}")
    name = setting_name(text)
    try:
        return name, _value_of(name, value)
    except ValueError as error:
        raise ValueError(f"{name} {error}") from None


def _value_of(name: str, text: str) -> float | str:
    """Parse a setting's value like an option of its kind. An unknown setting keeps its text."""
    if name not in Settings.__struct_fields__:
        return text
    default = getattr(_DEFAULT_SETTINGS, name)
    if isinstance(default, bool):
        return boolean(text)
    if name.endswith("_seconds"):
        return parse_duration(text)
    if "_bytes" in name:
        return parse_size(text.removesuffix("/s"))  # also a rate, such as 10MiB/s
    if isinstance(default, int):
        return parse_whole_number(text)
    try:
        return float(text)
    except ValueError:
        raise ValueError(f"must be a number such as {default}, not {text!r:.80}") from None


def urls(text: str) -> list[str]:
    """Split a list of URLs."""
    return [url.removesuffix("/") for url in " ".join(items(text)).split() or [text]]


def grants(text: str) -> list[tuple[str, list[str]]]:
    """Parse permissions by common name, such as ``patroni=read+submit,backup=admin``."""
    parsed = []
    for each in items(text) or [text]:
        name, _, permissions = map(str.strip, each.rpartition("="))
        if not name or _EARLIER_GRANT.search(name):
            raise ValueError(f"must be NAME=PERMISSION+..., with commas between, not {each!r:.200}")
        parsed.append((name, permissions.split("+")))
    return parsed


def quota(text: str) -> int:
    """Parse a quota, which cannot be zero."""
    if size := parse_size(text):
        return size
    raise ValueError("must be more than 0, such as 2GiB")


def or_unlimited(parse: Callable[[str], float]) -> Callable[[str], float]:
    """Extend a parser to read ``unlimited`` as infinity."""
    return lambda text: math.inf if text == "unlimited" else parse(text)


def tls_of(given: Mapping[str, Any], spell: Callable[[str], str]) -> Tls | None:
    """Return the TLS configuration among parsed options, or None if no file is given.

    Arguments:
        spell: Returns how the user writes an option.

    Raises:
        SettingsError: only some of the files are given.
    """
    missing = [spell(option) for option in TLS_FILES if not given.get(option)]
    if len(missing) == len(TLS_FILES):
        return None
    if missing:
        raise SettingsError(f"TLS needs {' and '.join(missing)}, too")
    return Tls(**{option: given[option] for option in TLS_FILES})
