"""The declarations of indexes in snapshots and logged calls, so that all members agree.

An index that is *in force* can make a call fail. So all classes that run the calls of one version
must have the same indexes in force.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from clusterconsensus.machine.atomic.scopes import declared_members
from clusterconsensus.machine.fields import record_types_in
from clusterconsensus.machine.indexes.definition import Definition
from clusterconsensus.machine.indexes.key_code import INTERPRETER, checksum_of


class RecordedIndex(msgspec.Struct, frozen=True, array_like=True):
    """An index of the class that has written a snapshot or received a call."""

    table: str
    unique: bool
    since: int
    until: int | None
    interpreter: int
    checksum: int
    """That of the key function."""

    def is_in_force(self, version: int) -> bool:
        """Return whether the index can make a call of a version fail."""
        return self.since <= version and (self.until is None or version < self.until)

    def edit_in(self, other: RecordedIndex) -> str:
        """Return what another index of the same name does differently, or ""."""
        if other.table != self.table:
            return f"was an index of {self.table}"
        if other.unique != self.unique:
            return "was unique" if self.unique else "was not unique"
        is_edited = other.interpreter == self.interpreter and other.checksum != self.checksum
        return "had another key function" if is_edited else ""


def indexes_of(
    owner: Any, hints: Mapping[str, Any], tables: tuple[str, ...]
) -> dict[str, list[Definition]]:
    """Return the indexes of a class by table, or raise ``TypeError`` if one is declared wrongly.

    They are sorted by name, so that moving a line does not change which of them refuses a call.
    """
    bases = map(declared_members, reversed(owner.__mro__))
    members = {name: member for each in bases for name, member in each.items()}
    found: dict[str, list[Definition]] = {}
    for name, index in sorted(members.items()):
        if not issubclass(type(index), Definition):  # isinstance would evaluate lazy proxies
            continue
        place = f"{owner.__name__}.{name}"
        if name in hints or getattr(index, "name", None) != name:
            raise TypeError(
                f"{place} is an Index: declare it once, in the body of the class, without an "
                "annotation"
            )
        if index.table not in tables:
            raise TypeError(f"{place} is an Index, so {index.table} must be annotated as a Table")
        if (latest := index.until_version or index.since_version) > owner.__state_version__:
            raise TypeError(
                f"{place} names version {latest}, but the class has version "
                f"{owner.__state_version__}: declare the class with version={latest}"
            )
        found.setdefault(index.table, []).append(index)
    return dict(sorted(found.items()))


def recorded_indexes(
    indexes: Mapping[str, list[Definition]], hints: Mapping[str, Any]
) -> dict[str, RecordedIndex]:
    """Return the declarations of some indexes by name."""
    return {
        each.name: RecordedIndex(
            table,
            each.unique,
            each.since_version,
            each.until_version,
            INTERPRETER,
            checksum_of(each.key, record_types_in(hints[table])),
        )
        for table, definitions in indexes.items()
        for each in definitions
    }


def check_indexes(
    owner: str, own: Mapping[str, RecordedIndex], written: Mapping[str, RecordedIndex], version: int
) -> None:
    """Raise ``TypeError`` if other indexes would give the calls of a version other results."""
    following = version + 1
    new_version = f"declare the class with version={following}"
    for name, old in written.items():
        if old.since > version:  # no call has depended on it
            continue
        new = own.get(name)
        if new is not None and (edit := old.edit_in(new)):
            raise TypeError(
                f"{owner}.{name} {edit} in version {version}, and an index cannot be edited: "
                f"restore it as {name} = {_line(old, old.since, old.until or following)}, add "
                f"another index with since_version={following}, and {new_version}"
            )
        if old.is_in_force(version) and (new is None or not new.is_in_force(version)):
            raise TypeError(
                f"{owner}.{name} can refuse the calls of version {version}, so it must stay until "
                f"a later version is in force: write {name} = "
                f"{_line(old, old.since, old.until or following)}, and {new_version}"
            )
    for name, new in own.items():
        old_index = written.get(name)
        if new.is_in_force(version) and not (old_index and old_index.is_in_force(version)):
            raise TypeError(
                f"{owner}.{name} would refuse calls of version {version}, which was deployed "
                f"without it: write {name} = {_line(new, following, None)}, and {new_version}"
            )


def _line(index: RecordedIndex, since: int, until: int | None) -> str:
    options = ", unique=True" * index.unique + f", since_version={since}" * (since > 1)
    return f"Index({index.table}, ...{options}{f', until_version={until}' if until else ''})"
