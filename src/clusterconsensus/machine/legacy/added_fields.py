"""Finds the fields that are newer than their records, and fills in the defaults of 0.11.0."""

from collections.abc import Callable
from functools import cached_property
from typing import Any, Protocol

import msgspec

from clusterconsensus.codec.models import convert
from clusterconsensus.machine.defaults.saved_values import SavedValue
from clusterconsensus.machine.defaults.usage import DefaultUsage
from clusterconsensus.machine.fields import record_fields, types_in
from clusterconsensus.machine.legacy.default_history import (
    lost_default_error,
    set_exact_defaults,
    survive_as_plain_data,
)
from clusterconsensus.machine.snapshots.array_layout import as_array
from clusterconsensus.machine.snapshots.slots import Record, Slot
from clusterconsensus.machine.snapshots.writer import WriterSchema

type AdaptRecord = Callable[[dict[Any, Any], list[Record], Slot], Any]


class DefaultAdapter(Protocol):
    """The part of ``evolution.Adapter`` that adapts saved defaults."""

    @property
    def has_built_records(self) -> bool:
        """Whether the adapted data holds finished record objects."""

    def adapt(self, data: Any, annotation: Any) -> Any:
        """Adapt plain data of a type."""

    def adapt_part(self, data: Any, slot: Slot) -> Any:
        """Adapt plain data at a position."""


class AddedFields:
    """The fields that the writer of one call or attribute did not have yet."""

    def __init__(
        self,
        writer: WriterSchema,
        usage: DefaultUsage,
        annotations: tuple[Any, ...],
        new_default_adapter: Callable[[], DefaultAdapter],
    ) -> None:
        self.has_built_records = False
        """Whether ``adapt`` has returned a finished record object instead of plain data."""
        self.inserted_ids: set[int] = set()
        """The ids of the defaults that were inserted into the data, and are already adapted."""
        self._new_default_adapter = new_default_adapter
        self._writer = writer
        self._usage = usage
        self._annotations = annotations
        self._defaults: dict[tuple[type, str], SavedValue | None] = {}

    def check_named_tuple(self, record: Record, length: int) -> None:
        """Raise ``TypeError`` if a field beyond ``length`` has an earlier default.

        A named tuple is not adapted, so the field would silently get today's default instead.
        """
        for key in list(record.fields)[length:]:
            if self._earlier_default(record, key):
                raise lost_default_error(record.name, key)

    def adapt(
        self, data: dict[Any, Any], records: list[Record], slot: Slot, adapt_record: AdaptRecord
    ) -> Any:
        """Adapt a record's data to this version, including the fields that were added since.

        The data lacks an added field, so decoding normally fills in today's default. But library
        release 0.11.0 recorded the default that it filled in when it loaded the data. The field
        must keep that *earlier default*, or the state would change.

        ``records`` are the record types that fit the data equally well, of which the first is used.
        ``slot`` describes the data's position, and gives the types of the fields.
        """
        record = records[0]
        earlier_defaults: dict[str, SavedValue] = {}
        for key in record.fields:
            if key not in data and (saved := self._earlier_default(record, key)):
                earlier_defaults[key] = saved
        if not earlier_defaults:
            return adapt_record(data, records, slot)
        adapted = self._adapt_with_defaults(data, records, slot, adapt_record, earlier_defaults)
        if survive_as_plain_data(record, earlier_defaults):
            return adapted
        # Decoding would not restore the defaults exactly, so return a finished record object.
        return self._build_with_exact_defaults(record, adapted, earlier_defaults)

    def _adapt_with_defaults(
        self,
        data: dict[Any, Any],
        records: list[Record],
        slot: Slot,
        adapt_record: AdaptRecord,
        earlier_defaults: dict[str, SavedValue],
    ) -> Any:
        """Insert saved defaults into a copy of a record's data, and adapt it to this version.

        The defaults may come from another version than the data, so they have their own adapter.
        """
        completed = type(data)(data)
        default_adapter = self._default_adapter
        for key, saved in earlier_defaults.items():
            completed[key] = default_adapter.adapt_part(
                msgspec.msgpack.decode(saved.data), slot.field(records, key)
            )
        # The inserted values are adapted already, so ``adapt_record`` must skip them.
        ids = {id(completed[key]) for key in earlier_defaults}
        self.inserted_ids |= ids
        try:
            adapted = adapt_record(completed, records, slot)
        finally:
            self.inserted_ids -= ids
        self.has_built_records |= default_adapter.has_built_records
        return adapted

    def _build_with_exact_defaults(
        self, record: Record, adapted: Any, earlier_defaults: dict[str, SavedValue]
    ) -> Any:
        """Build a record from its adapted data, and set some fields to their saved defaults.

        This is for defaults that plain data cannot carry exactly, such as a tuple or a time zone.

        Raises:
            TypeError: the record does not accept those defaults unchanged.
        """
        if record.is_array and isinstance(adapted, dict):
            adapted = as_array(record, adapted)
        try:
            built = convert(adapted, record.full_type)
        except msgspec.ValidationError as error:
            reported_key = min(earlier_defaults)
            raise lost_default_error(record.name, reported_key) from error
        set_exact_defaults(built, record, earlier_defaults, self._default_adapter.adapt)
        self.has_built_records = True
        return built

    @cached_property
    def _default_adapter(self) -> DefaultAdapter:
        return self._new_default_adapter()

    def _earlier_default(self, record: Record, key: str) -> SavedValue | None:
        """Return the value for a field that a record's data lacks, or None to use today's default.

        There is a value only if the field is newer than the data, and release 0.11.0 has already
        given the data another default. ``usage`` also notes that the state depends on such a
        field's default.
        """
        if (record.kind, key) not in self._defaults:
            default = None
            if self._is_added(record, key):
                default = self._usage.note_missing(record.kind, record.fields[key])
            self._defaults[record.kind, key] = default
        return self._defaults[record.kind, key]

    def _is_added(self, record: Record, key: str) -> bool:
        """Return whether the field ``key`` was added to a record type after its data was written.

        The *writer* is the version of the class that wrote the data. Some writers have listed the
        fields of each record type. Others show only how many record types had each key, and then
        the answer is inferred from that number.
        """
        writer = self._writer
        history = self._usage.history
        name_by_type = self._usage.names
        if record.name in writer.defaults_by_record:  # that version has listed this record's fields
            return key not in writer.defaults_by_record[record.name]
        if writer.record_count_change(key) <= 0:
            return False  # no more records have this key now than had it then
        if key not in writer.defaults_by_key or history is None:
            return True  # no record had it, or nothing shows which ones did
        # The writer had this key in N record types, its owners, but did not store which. They are
        # the N that got it first, so the field is new here if N other types got it earlier.
        # ``history`` knows the order in which deploys have added the fields.
        possible_owners = set(filter(self._may_have_existed, types_in(*self._annotations)))
        other_names = [name_by_type.get(kind, "") for kind in possible_owners - {record.kind}]
        own_name = name_by_type.get(record.kind, "")
        earlier_owner_count = history.count_older(own_name, other_names, key)
        former_owner_count = len(writer.defaults_by_key[key])
        return earlier_owner_count >= former_owner_count

    def _may_have_existed(self, kind: object) -> bool:
        """Return whether a type is a record that the writer may have had."""
        fields = record_fields(kind) or ()
        required = {field.key for field in fields if field.is_required}
        return bool(fields) and required.issubset(self._writer.defaults_by_key)
