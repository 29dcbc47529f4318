"""Keeps a member from applying a call with other defaults than its master (V12).

The log does not hold the values of a record that a method builds. So the master logs checksums of
the defaults that the called methods can reach. A member that may use another default treats the
call like one that does not fit its class, and so has only values that the master has computed.

A default may also differ without a deploy, as ``started: float = time()`` does. A mere doubt would
then quarantine healthy members for ever. So between equal versions only a direct call counts.
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from functools import lru_cache

import msgspec

from clusterconsensus.machine.defaults.tables import Place, Table
from clusterconsensus.runtime.versions.replay.defaults import ClassDefaults

_PYTHON = sys.version_info.minor


class Logged(msgspec.Struct, frozen=True):
    """The item that a master adds to the signatures of a group."""

    version: int = 0
    """The version that the master's class declares."""
    python: int = 0
    """The minor version of its interpreter, on which the checksum of a factory depends."""
    table: Table = {}
    passed: list[Place] = []
    """The fields in the table whose default the called methods do not use."""

    @property
    def used(self) -> Table:
        """The table, without the checksums of the passed fields."""
        return {
            name: {key: 0 if (name, key) in self.passed else each for key, each in row.items()}
            for name, row in self.table.items()
        }


def decode_logged(item: bytes) -> Logged:
    """Decode a master's item. One that is missing or invalid names no default."""
    try:
        return msgspec.msgpack.decode(item, type=Logged)
    except (msgspec.MsgspecError, ValueError):
        return Logged()


class MasterDefaults:
    """Both sides of the check, for a class with the given defaults, version and methods."""

    def __init__(self, defaults: ClassDefaults, version: int, methods: Collection[str]) -> None:
        self._defaults = defaults
        self._version = version
        self._methods = frozenset(methods)
        self._item_for = lru_cache(maxsize=256)(self._encode)
        self._conflicts_with = lru_cache(maxsize=1024)(self._find_conflicts)

    def describe(self, names: Collection[str]) -> bytes:
        """Return the item for calls of the methods among some names, or without names of any."""
        return self._item_for(self._methods.intersection(names) if names else self._methods)

    def _encode(self, methods: frozenset[str]) -> bytes:
        defaults = self._defaults
        reached = defaults.reached_by(methods)
        passed = reached.difference(*(defaults.used_by(name, reached) for name in methods))
        table = {name: defaults.usage.table[name] for name, _ in sorted(reached)}
        logged = Logged(self._version, _PYTHON, table, sorted(passed))
        return msgspec.msgpack.encode(logged) if table else b""

    def check_replayed(self, method: str, item: bytes, changed: set[Place]) -> None:
        """Check a call that was logged before some of this member's defaults changed."""
        master = decode_logged(item)
        table = master.used if master.version > self._version else master.table  # in a rollback
        self._defaults.check_method(method, self._defaults.unconfirmed(changed, table))
        self.check(method, item)

    def check(self, method: str, item: bytes) -> None:
        """Raise ``ReplayError`` if a method may use a default that differs from a master's."""
        if conflicts := self._conflicts_with(method, item):
            self._defaults.check_method(method, conflicts)

    def _find_conflicts(self, method: str, item: bytes) -> set[Place]:
        master = decode_logged(item)
        if master.python != _PYTHON:
            return set()
        # A newer master passes the old value. What an older one passes is unknown.
        table = master.table if master.version < self._version else master.used
        changed, _ = self._defaults.differences_from(table)
        only_direct = master.version == self._version
        return self._defaults.used_by(method, changed, only_direct=only_direct)
