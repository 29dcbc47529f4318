"""Refuses a class that would read the stored codes of another version as other names.

Some names are stored only as a *code*: an enum's member as its value, a named tuple's field as its
position, a Struct as its tag, and a renamed field as its key. Inserting a member into an enum with
``auto()`` therefore changes the meaning of data, although no method has changed.

So snapshots and the record of a member's program have the ``CodeTable`` of each such type, and a
member logs it with its first calls of a method. Tables are compared within one attribute or method,
where a renamed type can be recognized.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from types import GenericAlias
from typing import Any, Literal, NamedTuple

import msgspec

from clusterconsensus.codec.records import is_array_like, tag_of
from clusterconsensus.machine.fields import (
    Records,
    encode_default,
    record_fields,
    record_types_in,
    records_in,
    types_in,
)

_PROBLEMS = {
    "enum": "the members of the enum {owner} have other values, so {owner}.{old} would be read as "
    "{new}. Give each member its previous value, and add new members at the end",
    "tuple": "the fields of the named tuple {owner} have other positions, so {owner}.{old} would "
    "be read as {new}. Keep their order, and add new fields at the end",
    "keys": "the fields of {owner} have other keys, so {owner}.{old} would be read as {new}. Give "
    "each field its previous key",
    "tags": "some Structs have other tags, so {old} would be read as {new}. Give each Struct its "
    "previous tag",
}
_MANUAL = "docs/classes/changing.md#enums-and-named-tuples"


class CodeTable(msgspec.Struct, frozen=True, array_like=True):
    """The codes of one type, or of all tagged Structs, in one version of a class."""

    family: Literal["enum", "tuple", "keys", "tags"]
    module: str
    name: str
    codes: dict[str, bytes]
    """The encoded code of each name, without aliases, combined flags and unencodable values."""

    @property
    def can_shift(self) -> bool:
        """Whether inserting a name may change other codes. It cannot change text."""
        return any(type(msgspec.msgpack.decode(code)) is not str for code in self.codes.values())


class Declared(NamedTuple):
    """A table of the running class."""

    table: CodeTable
    enum: type[Enum] | None = None
    recorded_fields: tuple[str, ...] = ()
    """A named tuple's fields in ``records_in``, which omits unannotated ones, and namesakes."""

    def names_of(self, code: bytes) -> list[str]:
        """Return what a code is read as. The list is empty if it cannot be read."""
        names = [name for name, own in self.table.codes.items() if own == code]
        if self.enum is not None and not names:  # a flag, or ``_missing_``, accepts further values
            with suppress(Exception):
                member = self.enum(msgspec.msgpack.decode(code))
                return [member.name or repr(member)]
        return names


def declared_in(*annotations: Any) -> list[Declared]:
    """Return the tables of the types in some annotations, also in records or in a ``Literal``."""
    found = types_in(*annotations, *record_types_in(*annotations), with_bounds=True)
    kinds = dict.fromkeys(each if isinstance(each, type) else type(each) for each in found)
    records = records_in(GenericAlias(tuple, annotations))
    declared = [
        each._replace(recorded_fields=tuple(records.get(kind.__name__, ())))
        if each.table.family == "tuple"
        else each
        for kind in kinds
        for each in _declared_by(kind)
    ]
    tags = {
        kind.__qualname__: encode_default(tag) for kind in kinds for tag in tag_of(kind).values()
    }
    return [*declared, Declared(CodeTable("tags", "", "", tags))] if len(tags) > 1 else declared


@lru_cache(maxsize=1024)
def _declared_by(kind: Any) -> list[Declared]:
    """Return the table of a class, or nothing if its data holds names."""
    place = (kind.__module__, kind.__qualname__)
    if issubclass(kind, Enum):
        values = {member.name: encode_default(member.value) for member in kind}
        codes = {name: code for name, code in values.items() if code}
        return [Declared(CodeTable("enum", *place, codes), kind)]
    if issubclass(kind, tuple) and hasattr(kind, "_fields"):
        return [Declared(CodeTable("tuple", *place, _positions(kind._fields)))]
    fields = record_fields(kind) or ()
    if any(field.key != field.name for field in fields) and not is_array_like(kind):
        keys = {field.name: encode_default(field.key) for field in fields}
        return [Declared(CodeTable("keys", *place, keys))]
    return []


def _positions(names: Iterable[str]) -> dict[str, bytes]:
    return {name: encode_default(index) for index, name in enumerate(names)}


def tables_of(declared: Iterable[Declared]) -> list[CodeTable]:
    """Return the tables to save."""
    return [each.table for each in declared]


def encode_tables(declared: Iterable[Declared]) -> bytes:
    """Encode the tables to log with a group of calls, or return b"" if there are none.

    Those that cannot shift are left out, which keeps the log small.
    """
    tables = [table for table in tables_of(declared) if table.can_shift]
    return msgspec.msgpack.encode(tables) if tables else b""


decode_tables = msgspec.msgpack.Decoder(list[CodeTable]).decode


def check_codes(saved: Collection[CodeTable], declared: Collection[Declared]) -> None:
    """Raise ``TypeError`` if a code in the tables of another version would get another meaning.

    Names may be added, renamed and removed, as long as no other name moves.
    """
    saved_types = {_identity(table) for table in saved}
    added = [each for each in declared if _identity(each.table) not in saved_types]
    for old in saved:
        problems = [next(_problems(old, each), "") for each in _successors(old, declared, added)]
        if problems and all(problems):
            raise TypeError(f"{problems[0]} (see {_MANUAL})")


def check_each(
    saved: Mapping[str, list[CodeTable]], declared: Mapping[str, list[Declared]]
) -> None:
    """Apply ``check_codes`` to each attribute or method, by name, that both versions have."""
    for name, own in declared.items():
        check_codes(saved.get(name, ()), own)


def check_positions(records: Records, declared: Collection[Declared]) -> None:
    """Compare named tuples with the fields of another version's records of the same names.

    This covers the data of releases up to 0.16.0, which has no tables.
    """
    for each in declared:
        fields = records.get(each.table.name.rpartition(".")[2])
        if fields and each.recorded_fields not in ((), tuple(fields)):
            check_codes([msgspec.structs.replace(each.table, codes=_positions(fields))], [each])


def _identity(table: CodeTable) -> tuple[str, str, str]:
    return table.family, table.module, table.name


def _successors(
    old: CodeTable, declared: Iterable[Declared], added: Iterable[Declared]
) -> list[Declared]:
    """Return the types that ``old`` may have become, also in another module or by another name."""
    candidates = [each for each in added if each.table.family == old.family]
    names = old.codes.keys()
    return (
        [each for each in declared if _identity(each.table) == _identity(old)]
        or [each for each in candidates if each.table.name == old.name]
        or [each for each in candidates if 2 * len(names & each.table.codes) >= len(names)]
    )


def _problems(old: CodeTable, declared: Declared) -> Iterator[str]:
    """Describe each code of ``old`` that the running class would read as another name."""
    own = declared.table.codes
    for name, code in old.codes.items():
        readers = [name] if own.get(name) == code else declared.names_of(code)
        # A name that was its own code has been handed to another on purpose, as in ``tag="Order"``.
        has_moved = name in own and code != encode_default(name)
        for reader in () if name in readers else readers:
            has_taken_its_place = own.get(reader) == code != old.codes.get(reader, code)
            if has_moved or has_taken_its_place:
                owner = declared.table.name
                yield _PROBLEMS[old.family].format(owner=owner, old=name, new=reader)
