"""The known fields of the version that wrote a call or a snapshot."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Any, is_typeddict

import msgspec

from clusterconsensus.codec.records import origin_of
from clusterconsensus.machine.fields import Field, Fields, Records, encode_default
from clusterconsensus.machine.snapshots.slots import Record


class Writer:
    """The fields of another version of a class, compared with those of this version.

    Arguments:
        fields: The fields of the other version; None if unknown.
        current: The fields of this version.
        retired: Names whose data may be dropped.
        records: The fields of the other version by record type, if they were stored.
        computed: A result of the factories of the fields that the other version has added.
    """

    def __init__(
        self,
        fields: Fields | None,
        current: Fields,
        retired: Collection[str] = (),
        records: Records | None = None,
        computed: Records | None = None,
    ) -> None:
        self.is_known = fields is not None
        """Whether the other version's fields are known at all."""
        self.fields = fields or {}
        self.current = current
        self.records = records or {}
        self._computed = computed or {}
        self._retired = {
            (owner, _spelling(key)) for owner, _, key in (each.rpartition(".") for each in retired)
        }
        """The record name and the normalized key of each field whose data may be dropped."""

    def surplus(self, key: str) -> int:
        """Return how many more record types have a field in the other version than in this one."""
        return len(self.fields.get(key, ())) - len(self.current.get(key, ()))

    def declares(self, record: Record, key: str) -> bool:
        """Return whether a key that a record lacks is a field in the other version."""
        return self.surplus(key) > 0 or key in self.records.get(record.name, ())

    def is_retired(self, record: Record, key: str) -> bool:
        """Return whether this version discards a field, named with its record or a base class."""
        if not self._retired or not isinstance(key, str):
            return False
        owners = [kind.__name__ for kind in (*record.kind.__mro__, origin_of(record.kind))]
        owners += ["TypedDict"] if is_typeddict(record.kind) else []
        return any((owner, _spelling(key)) in self._retired for owner in owners)

    def holds_default(self, record: Record, key: str, value: Any) -> bool:
        """Return whether a field that this version lacks holds its default."""
        exact = self.records.get(record.name, {}).get(key)
        defaults = self.other_defaults(key) if exact is None else [exact]
        if computed := self._computed.get(record.name, {}).get(key):
            defaults.append(computed)
        return self._is_default(value, defaults)

    def _is_default(self, value: Any, defaults: list[bytes]) -> bool:
        """Return whether plain data is one of some encoded defaults, or a record of defaults."""
        if any(_is_encoding_of(default, value) for default in defaults if default):
            return True
        # An empty default is unknown, as with ``default_factory=Address``. The value then counts as
        # that default if it is a record whose fields all hold their own defaults.
        return (
            not all(defaults)
            and isinstance(value, dict)
            and bool(value)
            and all(self._is_default(part, self.fields.get(key, [])) for key, part in value.items())
        )

    def changed_defaults(self, record: Record, field: Field) -> list[bytes]:
        """Return the encoded defaults that a changed field may have had in the other version.

        The result is [] if the default is unchanged, or if the field had none.
        """
        if (written_fields := self.records.get(record.name)) is not None:
            default = written_fields.get(field.key)
            return [default] if default and default != field.full_default else []
        # Only the defaults of all records with this key are known. If today's default is no more
        # frequent among them than before, this record cannot be shown to have changed.
        before = self.fields.get(field.key, [])
        now = self.current.get(field.key, [])
        if now.count(field.default) <= before.count(field.default):
            return []
        return [default for default in self.other_defaults(field.key) if default]

    def other_defaults(self, key: str) -> list[bytes]:
        """Return the defaults of a field name that only the other version has."""
        return list(Counter(self.fields.get(key, ())) - Counter(self.current.get(key, ())))


def _spelling(name: str) -> str:
    """Return a name without the differences that the ``rename`` option of a Struct makes."""
    return name.replace("_", "").replace("-", "").lower()


def _is_encoding_of(default: bytes, value: Any) -> bool:
    """Return whether plain data equals an encoded default, also after a numeric conversion."""
    if default == encode_default(value):
        return True
    try:
        plain = msgspec.msgpack.decode(default)
        # 0 under float has become 0.0, and under Decimal "0".
        return bool(plain == value or (type(plain) in (int, float) and str(plain) == value))
    except msgspec.MsgspecError:
        return False
