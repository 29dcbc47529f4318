"""The known fields of the version that wrote a call or a snapshot."""

from collections import Counter
from collections.abc import Collection
from typing import Any, is_typeddict

import msgspec

from clusterconsensus.codec.records import origin_of
from clusterconsensus.machine.fields import Field, Fields, Records, encode_default
from clusterconsensus.machine.snapshots.slots import Record


class WriterSchema:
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
        """Describe the version of a class that wrote some data, for comparison with this version.

        That other version is usually older, but it is newer after a rollback. All defaults are
        encoded, and empty bytes stand for a field without a known default. ``retired`` names the
        removed fields whose data may be dropped, such as ``Order.note``.
        """
        self.is_known = fields is not None
        """Whether the other version's fields are known at all."""
        self.defaults_by_key = fields or {}
        """For each field key, the encoded default in each record type of the other version."""
        self.own_defaults_by_key = current
        """The same for this version."""
        self.defaults_by_record = records or {}
        """The other version's encoded defaults by record name and key, if it has stored them."""
        self._factory_results = computed or {}
        """By record name and key, what the default factory of a field returned in the newer version
        that added it. That value counts as the field's default, so a rollback may drop it."""
        self._retired = {
            (owner, _spelling(key)) for owner, _, key in (each.rpartition(".") for each in retired)
        }
        """The record name and the normalized key of each field whose data may be dropped."""

    def record_count_change(self, key: str) -> int:
        """Return how many more record types have a field with this key now than before.

        The result is negative if record types have lost the field since the other version.
        """
        return len(self.own_defaults_by_key.get(key, ())) - len(self.defaults_by_key.get(key, ()))

    def had_field(self, record: Record, key: str) -> bool:
        """Return whether a key that a record lacks is a field in the other version."""
        some_record_lost_it = self.record_count_change(key) < 0
        return some_record_lost_it or key in self.defaults_by_record.get(record.name, ())

    def is_retired(self, record: Record, key: str) -> bool:
        """Return whether this version discards a field, named with its record or a base class."""
        if not self._retired or not isinstance(key, str):
            return False
        owners = [kind.__name__ for kind in (*record.kind.__mro__, origin_of(record.kind))]
        owners += ["TypedDict"] if is_typeddict(record.kind) else []
        return any((owner, _spelling(key)) in self._retired for owner in owners)

    def holds_default(self, record: Record, key: str, value: Any) -> bool:
        """Return whether a field that this version lacks holds its default."""
        exact = self.defaults_by_record.get(record.name, {}).get(key)
        defaults = self.former_defaults(key) if exact is None else [exact]
        if computed := self._factory_results.get(record.name, {}).get(key):
            defaults.append(computed)
        return self._is_default(value, defaults)

    def _is_default(self, value: Any, defaults: list[bytes]) -> bool:
        """Return whether the plain data ``value`` is one of a field's possible ``defaults``.

        The defaults are encoded. Empty bytes stand for a default that is unknown.
        """
        if any(_is_encoding_of(default, value) for default in defaults if default):
            return True
        # An unknown default may come from a factory, as with ``default_factory=Address``. The value
        # counts as that default if it is a record whose fields all hold their own defaults.
        has_unknown_default = not all(defaults)
        return (
            has_unknown_default
            and isinstance(value, dict)
            and bool(value)
            and all(
                self._is_default(part, self.defaults_by_key.get(key, []))
                for key, part in value.items()
            )
        )

    def changed_defaults(self, record: Record, field: Field) -> list[bytes]:
        """Return the default that a field had in the version that wrote the data, if it differs.

        The result lists encoded defaults. It is empty if the default is unchanged, or the field had
        none. It can have several candidates if that version stored its defaults only by field key,
        without the record type.
        """
        if (written_fields := self.defaults_by_record.get(record.name)) is not None:
            # Defaults that are stored by record type may include values such as paths. So does
            # ``full_default``, whereas ``field.default`` and the defaults by key leave them out.
            default = written_fields.get(field.key)
            return [default] if default and default != field.full_default else []
        # Only the defaults of all fields with this key are known, so count them. If this field has
        # changed to today's default, more fields have that default now than had it then.
        old_defaults = self.defaults_by_key.get(field.key, [])
        own_defaults = self.own_defaults_by_key.get(field.key, [])
        if own_defaults.count(field.default) <= old_defaults.count(field.default):
            return []
        return [default for default in self.former_defaults(field.key) if default]

    def former_defaults(self, key: str) -> list[bytes]:
        """Return the defaults of a field name that only the other version has."""
        return list(
            Counter(self.defaults_by_key.get(key, ()))
            - Counter(self.own_defaults_by_key.get(key, ()))
        )


def _spelling(name: str) -> str:
    """Return a name without the differences that the ``rename`` option of a Struct makes."""
    return name.replace("_", "").replace("-", "").lower()


def _is_encoding_of(default: bytes, value: Any) -> bool:
    """Return whether plain data equals an encoded default, also after a numeric conversion."""
    if default == encode_default(value):
        return True
    try:
        plain = msgspec.msgpack.decode(default)
        # A default of 0 is saved as 0.0 in a ``float`` field, and as "0" in a ``Decimal`` field.
        return bool(plain == value or (type(plain) in (int, float) and str(plain) == value))
    except msgspec.MsgspecError:
        return False
