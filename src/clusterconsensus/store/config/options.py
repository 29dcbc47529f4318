"""The options of a member: how each is parsed, and the objects that they describe together."""

from __future__ import annotations

import difflib
import itertools
import math
import os
import socket
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec

from clusterconsensus.errors import SettingsError
from clusterconsensus.settings import Settings
from clusterconsensus.storage.identity import IDENTITY
from clusterconsensus.store.config import values
from clusterconsensus.store.member.housekeeping import HistoryRetention
from clusterconsensus.transport.tls import Tls
from clusterconsensus.util import variables
from clusterconsensus.util.paths import expand_home
from clusterconsensus.util.units import parse_duration, parse_size

PARSERS: Mapping[str, Callable[[str], Any]] = {
    "name": values.name,
    "members": values.members,
    "directory": str,
    "listen": values.address,
    "client": values.address,
    "others": values.members,
    "etcd": values.address,
    "etcd_advertise": values.urls,
    "etcd_allow": values.grants,
    "etcd_allow_tls12": values.boolean,
    "etcd_progress_interval": parse_duration,
    "quota": values.quota,
    "history_revisions": values.or_unlimited(values.whole_number(0, 2**63 - 1)),
    "history_age": values.or_unlimited(parse_duration),
    "history_size": values.or_unlimited(parse_size),
    "no_auto_compaction": values.boolean,
    "probes": values.address,
    "cluster": values.name,
    "certificate": str,
    "key": str,
    "authority": str,
    "plain_text": values.boolean,
    "loop": values.event_loop,
    "set": values.settings,
}
"""The parser of each option of ``serve``, and so of each of its variables."""

OTHER_VARIABLES = ("address", "compiled", "tick", "token")
"""The variables that other commands and the journal writer read or set."""


def default_name() -> str:
    """Return the id of a member that was given none: the host name without its domain."""
    return socket.gethostname().partition(".")[0]


def unknown_variables() -> Iterator[variables.Unknown]:
    """Yield the variables that seem to be meant for a member, but have no effect."""
    return variables.unknown_variables([*PARSERS, *OTHER_VARIABLES], Settings.__struct_fields__)


class MemberOptions:
    """Parsed options. Every method raises ``SettingsError`` if they are invalid together.

    Arguments:
        given: The value of each option; None or missing if it was not given.
        spell: Returns how the user writes an option, for error messages.
    """

    def __init__(self, given: Mapping[str, Any], spell: Callable[[str], str]) -> None:
        self._given = given
        self._spell = spell

    def check(self) -> None:
        """Check the member's name, ports and directory."""
        given, spell = self._given, self._spell
        name, members = given["name"], given["members"]
        if name not in members:
            raise SettingsError(
                f"member {name!r} is not among {spell('members')}: {', '.join(members)}; "
                f"select one of them with {spell('name')}"
            )
        listeners = (
            {"listen": given["listen"]} if given.get("listen") else {"members": members[name]}
        )
        listeners |= {option: given.get(option) for option in ("client", "etcd", "probes")}
        for (first, address), (second, other) in itertools.combinations(listeners.items(), 2):
            if address and address == other and not address.endswith(":0"):
                raise SettingsError(
                    f"{spell(first)} and {spell(second)} both use {address}; each needs a port"
                )
        # Clients would see an empty store on etcd's data as data loss.
        path = expand_home(given["directory"])
        if os.path.exists(f"{path}/member/snap/db") and not os.path.exists(f"{path}/{IDENTITY}"):
            raise SettingsError(
                f"{path} contains etcd's data, which a store cannot read: use another "
                f"{spell('directory')}, and copy the keys with 'etcdctl make-mirror'"
            )

    def tls(self) -> Tls | None:
        """Return the TLS configuration, or None if no file is given."""
        return values.tls_of(self._given, self._spell)

    def retention(self) -> HistoryRetention:
        """Return the limits of the history."""
        given = {
            "revisions": self._given.get("history_revisions"),
            "seconds": self._given.get("history_age"),
            "bytes": self._given.get("history_size"),
        }
        limits: dict[str, Any] = {
            name: None if limit == math.inf else limit
            for name, limit in given.items()
            if limit is not None or self._given.get("no_auto_compaction")
        }
        return HistoryRetention(**limits)

    def settings(self) -> Settings:
        """Return the settings that were given as ``NAME=VALUE``."""
        given = self._given.get("set") or ()
        for name, value in given:
            if name not in Settings.__struct_fields__:
                similar = difflib.get_close_matches(name, Settings.__struct_fields__, n=1)
                hint = (
                    f"did you mean {similar[0]}?"
                    if similar
                    else "docs/settings.md lists all settings"
                )
                raise SettingsError(f"there is no setting {name!r:.80}; {hint}")
            try:
                msgspec.convert({name: value}, Settings, strict=False)
            except msgspec.ValidationError as error:
                reason = str(error).partition(" - at")[0]
                raise SettingsError(f"{self._spell('set')} {name}={value}: {reason}") from None
        return msgspec.convert(dict(given), Settings, strict=False).validate()

    def reworded(self, error: Exception) -> str:
        """Return an error's message, with options in the place of Python's arguments."""
        files = "{}, {} and {}".format(*map(self._spell, values.TLS_FILES))
        message = str(error).replace("the transport tls=Tls(...)", files)
        return message.replace("plain_text=True", self._spell("plain_text"))
