"""Keeps a member from applying a call with other defaults than its master (V12).

The log does not hold the values of a record that a method builds. So the master logs checksums of
the defaults that the called methods can reach. A member that may use another default treats the
call like one that does not fit its class, and so has only values that the master has computed.

A default may also differ without a deploy, as ``started: float = time()`` does, and never reach the
state. That would quarantine healthy members for ever. So a default does not count if both members
declare it with the same source code, and between equal versions only a direct call counts.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator
from functools import lru_cache

import msgspec

from clusterconsensus.machine.defaults.tables import Place, Table
from clusterconsensus.runtime.versions.replay.defaults import ClassDefaults

MAX_ITEM_BYTES = 2048
"""Each group carries the item, so this bounds the cost of a class with many records."""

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
    declarations: list[int] = []
    """Checksums of the source code of the defaults in the table, where the master could read it."""

    @property
    def used(self) -> Table:
        """The table, without the checksums of the passed fields."""
        return _without(self.table, set(self.passed))


def _without(table: Table, places: set[Place]) -> Table:
    """Return a table in which some defaults are unknown."""
    return {
        name: {key: 0 if (name, key) in places else each for key, each in row.items()}
        for name, row in table.items()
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
        """Prepare to log checksums of defaults as master, and to check those that others logged.

        ``version`` is the declared version of this member's class, and ``methods`` are its methods.
        """
        self._defaults = defaults
        self._version = version
        self._methods = frozenset(methods)
        self._declarations = defaults.declarations()
        """A checksum of each default's source, read before a deploy can replace the files."""
        self._encode_cached = lru_cache(maxsize=256)(self._encode)
        # Comparisons are cached by the logged bytes, which differ for each mix of methods.
        self._compare_cached = lru_cache(maxsize=1024)(self._compare)

    def describe(self, names: Collection[str]) -> bytes:
        """Return the item for calls of the methods among some names, or without names of any."""
        return self._encode_cached(self._methods.intersection(names) if names else self._methods)

    def _encode(self, methods: frozenset[str]) -> bytes:
        """Encode the checksums of the defaults that the code of some methods can reach.

        The master logs the result with calls of those methods, so that each member can check that
        it has the same defaults. It describes the first of the ``_selections`` that fits in
        ``MAX_ITEM_BYTES``. It is empty if none fits, or there are no defaults.
        """
        defaults = self._defaults
        source_checksums = self._declarations
        for reached in self._selections(methods):
            # The fields that the methods always pass, so that their defaults go unused. A field
            # that is omitted by the factory of an omitted field is not among them.
            omitted = {place for name in methods for place in defaults.used_by(name, reached)}
            always_passed = reached - defaults.with_defaults_of_factories(omitted)
            # Each reached default is a pair: its owner (a record or function), and its field.
            value_checksums = {owner: defaults.usage.table[owner] for owner, _ in sorted(reached)}
            declarations = sorted(
                source_checksums[place] for place in reached & source_checksums.keys()
            )
            logged = Logged(
                self._version, _PYTHON, value_checksums, sorted(always_passed), declarations
            )
            if value_checksums and len(encoded := msgspec.msgpack.encode(logged)) <= MAX_ITEM_BYTES:
                return encoded
        return b""

    def _selections(self, methods: frozenset[str]) -> Iterator[set[Place]]:
        """Yield all defaults that some methods can reach, and then smaller selections of them.

        One mention of ``type`` or one local import reaches every record. If it is in a factory, a
        selection without the factories is small. If it is in a method, one of direct calls is.
        """
        for only_direct in (False, True):
            reached = self._defaults.reached_by(methods, only_direct=only_direct)
            yield self._defaults.with_owners_of_factories(reached)
            yield reached

    def check_replayed(self, method: str, item: bytes, changed: set[Place]) -> None:
        """Check a call that was logged before some of this member's defaults changed."""
        master = decode_logged(item)
        table = master.used if master.version > self._version else master.table  # in a rollback
        self._defaults.check_method(method, self._defaults.unconfirmed(changed, table))
        self.check(method, item)

    def check(self, method: str, item: bytes) -> None:
        """Raise ``ReplayError`` if a method may use a default that differs from a master's."""
        changed, only_direct = self._compare_cached(item)
        if changed:
            conflicts = self._defaults.used_by(method, changed, only_direct=only_direct)
            self._defaults.check_method(method, conflicts)

    def _compare(self, logged_checksums: bytes) -> tuple[set[Place], bool]:
        """Compare this member's defaults with those that a master has logged with a group of calls.

        Return ``(changed, only_direct)``. ``changed`` holds the defaults that differ, which the
        called methods must not use. With ``only_direct``, a method counts as using a default only
        if it directly calls the record or function that has it.
        """
        master = decode_logged(logged_checksums)
        # The checksum of a factory depends on the interpreter, so nothing can be compared.
        if master.python != _PYTHON:
            return set(), False
        # This member has all of the master's checksums, as is usual outside a deploy.
        if master.table.items() <= self._defaults.usage.table.items():
            return set(), False
        # ``used`` is ``table`` without the fields that the master's code passes explicitly. A class
        # that changes a default must pass the previous one until its version is in force, so those
        # fields are ignored. But an older master may pass any value, so then they are compared too.
        is_master_older = master.version < self._version
        master_checksums = master.table if is_master_older else master.used
        # Ignore the defaults whose source code is the same on both members. One such as ``time()``
        # has different values without any deploy.
        master_sources = set(master.declarations)
        unedited = {
            place for place, source in self._declarations.items() if source in master_sources
        }
        # Between equal versions only a direct call counts as a use, because a use that is merely
        # possible must not quarantine a healthy member.
        only_direct = master.version == self._version
        compared = _without(master_checksums, unedited)
        changed, _ = self._defaults.differences_from(compared, only_direct=only_direct)
        return changed, only_direct
