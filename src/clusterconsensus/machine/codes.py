"""Refuses a class that would read the stored codes of another version as other names.

Some names are stored only as a *code*: an enum's member as its value, a named tuple's field as its
position, a Struct as its tag, and a renamed field as its key. Inserting a member into an enum with
``auto()`` therefore changes the meaning of data, although no method has changed.

So snapshots and the record of a member's program have the ``CodeTable`` of each such type, and a
member logs it with its first calls of a method. Tables are compared within one attribute or method,
where a renamed type can be recognized.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from types import GenericAlias
from typing import Any, Literal, NamedTuple

import msgspec

from clusterconsensus.codec.records import is_array_like, is_named_tuple, is_root_model, tag_of
from clusterconsensus.machine.fields import (
    Field,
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
_IF_UNRELATED = (
    ". If {new} is not {old} renamed, remove {old} in one deploy, and add {new} in the next"
)
_MANUAL = "docs/classes/changing.md#enums-and-named-tuples"


class CodeTable(msgspec.Struct, frozen=True, array_like=True):
    """The codes of one type, or of all tagged Structs, in one version of a class."""

    family: Literal["enum", "tuple", "keys", "tags"]
    module: str
    name: str
    codes: dict[str, bytes]
    """The encoded code of each name, without aliases, combined flags and unencodable values."""
    places: tuple[str, ...] = ()
    """The keys of the fields that have the type, or nothing if it also occurs without a key."""

    @property
    def can_shift(self) -> bool:
        """Whether inserting a name may change other codes. It cannot change text."""
        return any(type(msgspec.msgpack.decode(code)) is not str for code in self.codes.values())


class Declared(NamedTuple):
    """A table of the running class."""

    table: CodeTable
    kind: Any = None
    fields: tuple[Field, ...] = ()
    """The fields of all records in the same attribute or method."""
    recorded_fields: tuple[str, ...] = ()
    """A named tuple's fields in ``records_in``, which omits unannotated ones, and namesakes."""

    def names_of(self, code: bytes) -> list[str]:
        """Return what a code is read as. The list is empty if it cannot be read."""
        names = [name for name, own in self.table.codes.items() if own == code]
        # A flag, or ``_missing_``, accepts further values.
        if self.table.family == "enum" and not names:
            with suppress(Exception):
                member = self.kind(msgspec.msgpack.decode(code))
                return [member.name or repr(member)]
        return names

    def could_read(self, old: CodeTable) -> bool:
        """Return whether the type may occur where ``old`` did. Only keys can rule that out."""
        if not (old.places and self.table.places):
            return True
        same = [field.annotation for field in self.fields if field.key in old.places]
        return self.kind in _kinds_in(*same, *record_types_in(*same))


def declared_in(*annotations: Any) -> list[Declared]:
    """Return the tables of the types in some annotations, also in records or in a ``Literal``."""
    record_types = record_types_in(*annotations)
    kinds = _kinds_in(*annotations, *record_types)
    declared = []
    if with_tables := list(filter(_declared_by, kinds)):
        records = records_in(GenericAlias(tuple, annotations))
        fields = tuple(field for kind in record_types for field in record_fields(kind) or ())
        places = _places(annotations, record_types, with_tables)
        declared = [
            each._replace(
                table=msgspec.structs.replace(each.table, places=places.get(kind, ())),
                fields=fields,
                recorded_fields=tuple(records.get(kind.__name__, ())),
            )
            for kind in with_tables
            for each in _declared_by(kind)
        ]
    tags = {
        kind.__qualname__: encode_default(tag) for kind in kinds for tag in tag_of(kind).values()
    }
    return [*declared, Declared(CodeTable("tags", "", "", tags))] if len(tags) > 1 else declared


def _kinds_in(*annotations: Any, with_fields: bool = True) -> dict[type, None]:
    """Return the classes in some annotations, as an ordered set."""
    found = types_in(*annotations, with_bounds=True, with_fields=with_fields)
    return dict.fromkeys(each if isinstance(each, type) else type(each) for each in found)


def _places(
    annotations: Iterable[Any], record_types: Iterable[type], kinds: Iterable[type]
) -> dict[type, tuple[str, ...]]:
    """Return ``CodeTable.places`` for each of some classes that has any."""
    elsewhere = _kinds_in(*annotations, with_fields=False)
    keys: dict[type, set[str]] = {kind: set() for kind in kinds if kind not in elsewhere}
    for record in record_types:
        has_keys = not (is_named_tuple(record) or is_array_like(record) or is_root_model(record))
        for key, kind in _kinds_by_key(record):
            if not has_keys:
                keys.pop(kind, None)
            elif kind in keys:
                keys[kind].add(key)
    return {kind: tuple(sorted(each)) for kind, each in keys.items()}


@lru_cache(maxsize=1024)
def _kinds_by_key(record: type) -> list[tuple[str, type]]:
    """Return the classes in the annotation of each of a record's fields, with the field's key."""
    return [
        (field.key, kind)
        for field in record_fields(record) or ()
        for kind in _kinds_in(field.annotation, with_fields=False)
    ]


@lru_cache(maxsize=1024)
def _declared_by(kind: Any) -> list[Declared]:
    """Return the table of a class, or nothing if its data holds names."""
    place = (kind.__module__, kind.__qualname__)
    if issubclass(kind, Enum):
        values = {member.name: encode_default(member.value) for member in kind}
        codes = {name: code for name, code in values.items() if code}
        return [Declared(CodeTable("enum", *place, codes), kind)]
    if is_named_tuple(kind):
        return [Declared(CodeTable("tuple", *place, _positions(kind._fields)), kind)]
    fields = record_fields(kind) or ()
    if any(field.key != field.name for field in fields) and not is_array_like(kind):
        keys = {field.name: encode_default(field.key) for field in fields}
        return [Declared(CodeTable("keys", *place, keys), kind)]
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
        successors = _successors(old, declared, added)
        problems = [next(_problems(old, each), "") for each in successors]
        if problems and all(problems):
            name = successors[0].table.name
            remedy = "" if name == old.name else _IF_UNRELATED.format(old=old.name, new=name)
            raise TypeError(f"{problems[0]}{remedy} (see {_MANUAL})")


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
        fields = records.get(each.table.name.rpartition(".")[2], {})
        has_changed = fields and each.recorded_fields not in ((), tuple(fields))
        if has_changed and each.table.family == "tuple" and _lists_all(each.kind, fields):
            check_codes([msgspec.structs.replace(each.table, codes=_positions(fields))], [each])


def _lists_all(kind: Any, annotated: Collection[str]) -> bool:
    """Return whether the fields that a version of a named tuple has annotated were all it had.

    A ``NamedTuple`` annotates all its fields, but a subclass of ``namedtuple`` need not.
    """
    base = next(each for each in kind.__mro__ if "_fields" in vars(each))
    return bool(record_fields(base)) or len(annotated) >= len(kind._fields)


def _identity(table: CodeTable) -> tuple[str, str, str]:
    return table.family, table.module, table.name


def _successors(
    old: CodeTable, declared: Iterable[Declared], added: Iterable[Declared]
) -> list[Declared]:
    """Return the types that ``old`` may have become, also in another module or by another name."""
    candidates = [each for each in added if each.table.family == old.family]
    names = old.codes.keys()
    similar = [each for each in candidates if 2 * len(names & each.table.codes) >= len(names)]
    return (
        [each for each in declared if _identity(each.table) == _identity(old)]
        or [each for each in candidates if each.table.name == old.name]
        or [each for each in similar if each.could_read(old)]
    )


def _problems(old: CodeTable, declared: Declared) -> Iterator[str]:
    """Describe each code of ``old`` that the running class would read as another name."""
    own = declared.table.codes
    for name, code in old.codes.items():
        readers = [name] if own.get(name) == code else declared.names_of(code)
        # A name that was its own code has been handed to another on purpose, as in ``tag="Order"``.
        has_moved = name in own and code != encode_default(name)
        for reader in () if name in readers else readers:
            has_this_code = own.get(reader) == code
            had_another_code = old.codes.get(reader, code) != code
            if has_moved or (has_this_code and had_another_code):
                owner = declared.table.name
                yield _PROBLEMS[old.family].format(owner=owner, old=name, new=reader)
