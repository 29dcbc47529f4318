"""Finds the fields that are newer than the records of a call or a snapshot."""

from __future__ import annotations

from typing import Any

from clusterconsensus.machine.defaults.saved_values import SavedValue
from clusterconsensus.machine.defaults.usage import DefaultUsage
from clusterconsensus.machine.fields import record_fields, types_in
from clusterconsensus.machine.snapshots.slots import Record
from clusterconsensus.machine.snapshots.writer import WriterSchema


class AddedFields:
    """The fields that the writer of one call or attribute did not have yet."""

    def __init__(self, writer: WriterSchema, usage: DefaultUsage, *annotations: Any) -> None:
        self._writer = writer
        self._usage = usage
        self._annotations = annotations
        self._defaults: dict[tuple[type, str], SavedValue | None] = {}

    def earlier_default(self, record: Record, key: str) -> SavedValue | None:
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
