"""Decodes the attributes and the linked records of a snapshot, for this version of the class."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec

from clusterconsensus.codec.legacy import convert_at_level_10
from clusterconsensus.codec.models import decode_as, encode
from clusterconsensus.codec.outline import Outline, outline
from clusterconsensus.machine.codes import check_codes, check_positions
from clusterconsensus.machine.defaults.usage import DefaultUsage
from clusterconsensus.machine.fields import Records, record_types_in
from clusterconsensus.machine.snapshots.corrections import Correction, apply_corrections
from clusterconsensus.machine.snapshots.decoder import Decode, decode_in_pieces
from clusterconsensus.machine.snapshots.evolution import Adapter
from clusterconsensus.machine.snapshots.links import (
    LINK,
    decode_plain,
    empty_record,
    fill,
    schema_of_rows,
)
from clusterconsensus.machine.snapshots.metadata import Metadata, Rows, Schema
from clusterconsensus.machine.snapshots.mismatches import TolerantDecoder
from clusterconsensus.machine.snapshots.writer import WriterSchema
from clusterconsensus.util.memory import release

DECODE_ERRORS = (msgspec.MsgspecError, TypeError, ValueError, KeyError)

_decode_corrections = msgspec.msgpack.Decoder(list[Correction]).decode
_split_list = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


@dataclass(frozen=True)
class Version:
    """The version of a class that loads a snapshot."""

    schemas: Mapping[str, Schema]
    linkable: Collection[type]
    """The classes whose records may be empty for a while, because no code sees them."""
    retired: Collection[str]
    factory_results: Records
    """What the default factories returned for fields that the snapshot's version had added. If
    this version lacks such a field, that value may be dropped."""
    usage: DefaultUsage | None
    """Records the fields that get a default because the snapshot lacks them."""


@dataclass(frozen=True)
class _Table:
    """The rows of one class, ready to be decoded one by one."""

    cls: type
    rows: list[msgspec.Raw]
    decode: Decode
    corrections: Mapping[int, list[Correction]]


@dataclass(frozen=True)
class _Lost:
    """A linked record that cannot be loaded. That is harmless if only retired fields hold it."""

    error: Exception


class Loader:
    """The decoder of the attributes that share one set of rows.

    Arguments:
        metadata: That of the attributes, by name. It shows which classes were renamed.
    """

    def __init__(
        self, version: Version, rows: Sequence[Rows], metadata: Mapping[str, Metadata]
    ) -> None:
        self._version = version
        self._rows = rows
        self._classes = _classes_by_saved_name(version.schemas, metadata) if rows else {}
        self._tables: dict[int, _Table] = {}
        self._records: dict[bytes, Any] = {}
        """The linked records that have been created, by link."""
        self._has_lost_records = False
        self._shared: dict[int, Any] = {}
        """The other objects that occur in several places, by number."""

    def load(self, schema: Schema, saved: Outline, metadata: Metadata) -> Any:
        """Decode an attribute, adapt its records to this version, and apply its corrections."""
        decode, corrections = self._prepare(schema, metadata)
        if _has_plain_iterables(schema, metadata):
            saved = Outline(saved.data)  # its pieces would get their annotated types
        value = decode_in_pieces(saved, schema.annotation, decode)
        value = apply_corrections(value, corrections, self._shared)
        release(corrections)  # frees them in steps, between which other threads can run
        return value

    def fits(self, schema: Schema, saved: Outline, metadata: Metadata) -> bool:
        """Return whether the data of some attribute decodes as another one."""
        try:
            release([decode_in_pieces(saved, schema.annotation, self._decoder(metadata, None))])
        except DECODE_ERRORS:
            return False
        return True

    def _prepare(self, schema: Schema, metadata: Metadata) -> tuple[Decode, list[Any]]:
        """Return the decoder and the corrections of an attribute, after checking its codes."""
        adapter = None
        # Compare encodings, because dicts that differ only in order are equal, and the order of
        # fields matters to array_like Structs.
        has_other_records = metadata.records and encode(metadata.records) != encode(schema.records)
        if schema.fields and (metadata.fields != schema.fields or has_other_records):
            # The snapshot's version of the class had other fields or defaults.
            version = self._version
            writer = WriterSchema(
                metadata.fields,
                schema.fields,
                version.retired,
                metadata.records,
                version.factory_results,
            )
            adapter = Adapter(writer, schema.annotation, usage=version.usage)
        corrections = [each for chunk in metadata.repairs for each in _decode_corrections(chunk)]
        if metadata.codes:
            check_codes(metadata.codes, schema.codes_with(corrections))
        check_positions(metadata.records, schema.codes)
        if _has_plain_iterables(schema, metadata):
            return partial(decode_at_level_10, adapter=adapter), corrections
        return self._decoder(metadata, adapter), corrections

    def _decoder(self, metadata: Metadata, adapter: Adapter | None) -> Decode:
        if adapter is None and not (metadata.has_links or metadata.mismatches):
            return decode_as
        return partial(self._decode, metadata, adapter, TolerantDecoder(metadata.mismatches))

    def _decode(
        self,
        metadata: Metadata,
        adapter: Adapter | None,
        tolerant: TolerantDecoder,
        data: bytes | memoryview,
        annotation: Any,
    ) -> Any:
        """Decode data by way of plain data, in which links are resolved and records adapted."""
        saved = decode_plain(data, self._record if metadata.has_links else None)
        plain = _adapted(saved, annotation, adapter)
        if self._has_lost_records:
            _check_none_lost(plain)
        # The adapter builds a record object itself if it must give a field an earlier default. Such
        # data must not be encoded again, which could turn a default tuple into a list, for example.
        has_records = metadata.has_links or (adapter is not None and adapter.has_built_records)
        if has_records or metadata.mismatches:
            return tolerant.convert(plain, annotation, has_records=has_records)
        return decode_as(data if plain is saved else encode(plain), annotation)

    def _record(self, link: bytes) -> Any:
        """Return the record of a link, and load it first if necessary.

        Each record is loaded after those that it refers to, so that a hook or a validator sees
        only complete ones. Only a link that closes a cycle gets an empty record.
        """
        if link in self._records:
            return self._records[link]
        path = {link: self._links_in(link)}
        while path:
            current = next(reversed(path))
            needed = next((each for each in path[current] if each not in self._records), None)
            if needed is None:
                path.popitem()
                self._load_row(current)
            elif needed in path:
                self._records[needed] = self._empty_record(needed)
            else:
                path[needed] = self._links_in(needed)
        return self._records[link]

    def _links_in(self, link: bytes) -> Iterator[bytes]:
        """Return the links in a row, or none if ``_load_row`` will report an error."""
        links: list[bytes] = []
        try:
            table, index = self._locate(link)
        except DECODE_ERRORS:
            return iter(())
        decode_plain(memoryview(table.rows[index]), links.append)
        return iter(links)

    def _empty_record(self, link: bytes) -> Any:
        cls = self._locate(link)[0].cls
        if cls not in self._version.linkable:
            raise TypeError(
                f"its {cls.__name__} records refer to each other in a cycle, so they must not be "
                "keys, and neither they nor a record around them may be generic or have a hook or "
                "a validator: remove that, or first replace the references by keys"
            )
        return empty_record(cls)

    def _load_row(self, link: bytes) -> None:
        try:
            table, index = self._locate(link)
            saved = outline(memoryview(table.rows[index]))
            record = decode_in_pieces(saved, table.cls, table.decode)
            if corrections := table.corrections.get(index):
                record = apply_corrections(record, corrections, self._shared, depth=1)
        except DECODE_ERRORS as error:
            if link in self._records:  # a cycle already holds the empty record
                raise
            self._has_lost_records = True
            record = _Lost(error.with_traceback(None))
        if link in self._records:
            fill(self._records[link], record)
        else:
            self._records[link] = record

    def _locate(self, link: bytes) -> tuple[_Table, int]:
        """Return the table of a link, and the index of its row."""
        number, index = LINK.unpack(link)
        if number < len(self._rows) and number not in self._tables:
            self._tables[number] = self._open(self._rows[number])
        if number not in self._tables or index >= len(self._tables[number].rows):
            raise ValueError("it refers to a record that the snapshot lacks")
        return self._tables[number], index

    def _open(self, rows: Rows) -> _Table:
        cls = self._classes.get(rows.class_name)
        if cls is None:
            raise TypeError(
                f"it holds linked {rows.class_name} records, and this version has no such class: "
                "keep the class, or move the data to a new attribute first"
            )
        decode, corrections = self._prepare(schema_of_rows(cls), rows.metadata)
        by_row = defaultdict(list)
        for correction in corrections:
            by_row[correction.path[0] if correction.path else -1].append(correction)
        return _Table(cls, _split_list(rows.data), decode, by_row)


def _adapted(plain: Any, annotation: Any, adapter: Adapter | None) -> Any:
    if adapter is not None:
        plain = adapter.adapt(plain, annotation)
        adapter.check()  # raises if data was lost, or a default has changed
    return plain


def _has_plain_iterables(schema: Schema, metadata: Metadata) -> bool:
    """Return whether an attribute was saved when the items of an ``Iterable`` were plain data."""
    return schema.has_iterables and not (
        metadata.converts_iterables or metadata.has_links or metadata.mismatches
    )


def decode_at_level_10(
    data: bytes | memoryview, annotation: Any, adapter: Adapter | None = None
) -> Any:
    """Decode data as feature level 10 does, which leaves the items of an ``Iterable`` plain."""
    return convert_at_level_10(_adapted(decode_plain(data), annotation, adapter), annotation)


def _check_none_lost(plain: Any) -> None:
    """Raise the error of a ``_Lost`` record in plain data."""
    pending = [plain]
    for each in pending:  # the list grows
        if isinstance(each, _Lost):
            raise each.error
        if isinstance(each, dict | list):
            pending += each.values() if isinstance(each, dict) else each


def _classes_by_saved_name(
    schemas: Mapping[str, Schema], metadata: Mapping[str, Metadata]
) -> dict[str, type]:
    """Return this version's class for each name in a snapshot.

    If an attribute has lost a class and gained others, the most similar one has replaced it.
    """
    found: dict[str, type] = {}
    by_own_name: dict[str, type] = {}
    for name, schema in schemas.items():
        own = {cls.__name__: cls for cls in record_types_in(schema.annotation)}
        by_own_name |= own
        saved = metadata.get(name, Metadata()).records
        added = [each for each in schema.records if each not in saved]
        for old, fields in saved.items():
            common = {each: len(fields.keys() & schema.records[each].keys()) for each in added}
            new = old if old in own else max(common, key=common.__getitem__, default="")
            if new in own:
                found.setdefault(old, own[new])
    return by_own_name | found
