"""Names the items of an ``array_like`` Struct that another version of the class has written.

A snapshot lists the fields of each record type. A call has only ``Fields``: all field names in the
order of their first occurrence. The writer's order follows from that, unless several record types
have a field of the same name.
"""

from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Any

import msgspec

from clusterconsensus.codec.records import omits_defaults
from clusterconsensus.machine.snapshots.slots import Record
from clusterconsensus.machine.snapshots.writer import WriterSchema


def name_items(
    record: Record, items: Sequence[Any], writer: WriterSchema, keys_of_earlier_records: set[str]
) -> dict[str, Any]:
    """Return the items of an array-like record by the field names of the version that wrote it.

    Such a record is encoded as a list, so another version's list can be read only with that
    version's order of fields. ``writer`` describes that version. ``items`` does not include the
    tag. An item whose name is unknown gets its position as its name.

    Arguments:
        keys_of_earlier_records: The field keys of the record types that precede ``record`` in the
            annotations of the method or attribute.

    Raises:
        TypeError: the position of a field cannot be determined.
    """
    own = list(record.fields)
    if record.name in writer.defaults_by_record:  # that version has listed this record's fields
        layout = list(writer.defaults_by_record[record.name])
    elif writer.is_known and any(key in writer.defaults_by_key for key in own):
        # It has listed the fields of all its records together, so derive this one's order.
        layout = _FieldOrderInference(record, writer, keys_of_earlier_records).layout(items)
    else:
        layout = own  # nothing is known, so assume the same fields
    layout = layout + [str(index) for index in range(len(layout), len(items))]
    return dict(zip(layout, items, strict=False))


class _FieldOrderInference:
    """The derivation of the writer's order of the fields of one record type."""

    def __init__(
        self, record: Record, writer: WriterSchema, keys_of_earlier_records: set[str]
    ) -> None:
        """Prepare to infer the order that a record's fields had in the version ``writer``.

        That version has stored only a *signature*: one list with the field keys of all its record
        types in order, without repeats. ``A(id, x)`` followed by ``B(y, id, z)`` gives ``id, x, y,
        z``. This shows that ``y`` precedes ``z`` in ``B``, but not where ``B`` has ``id``, because
        the *earlier record* ``A`` has that key too.
        """
        self._record = record
        self._writer = writer
        self._keys_of_earlier_records = keys_of_earlier_records
        self._signature_keys = list(writer.defaults_by_key)
        """All keys in the signature, in its order."""
        self._removed_keys = [
            key
            for key in self._signature_keys
            if writer.record_count_change(key) < 0 and key not in record.fields
        ]
        """The keys that some record type has lost since, and that this one may thus have had."""
        self._keys_of_known_order = [
            key
            for key in self._signature_keys
            if key in record.fields
            and key not in keys_of_earlier_records
            and writer.record_count_change(key) == 0
        ]
        """The keys that this record certainly had, and whose order in it the signature shows."""

    def layout(self, items: Sequence[Any]) -> list[str]:
        """Return the field keys of an array's items in the version that wrote it, as far as known.

        It starts from the fields that both versions have, and inserts those that this version has
        removed. The evidence is the old signature. Raises ``TypeError`` if the order has changed or
        is ambiguous.
        """
        layout = [key for key in self._record.fields if key in self._writer.defaults_by_key]
        # ``layout`` has today's order, and ``_keys_of_known_order`` has the old one.
        if [key for key in layout if key in self._keys_of_known_order] != self._keys_of_known_order:
            raise TypeError(f"the order of the fields of {self._record.name} has changed")
        self._remove_added_keys(layout, len(items))
        for key in self._removed_keys:
            # A removed field belongs to this record if the signature lists it between two of this
            # record's fields, or if the user has declared it as retired from this record.
            is_between_own_fields = (
                key not in self._keys_of_earlier_records and self._lies_between_own_fields(key)
            )
            has_unnamed_items = len(layout) < len(items)
            if has_unnamed_items and (
                is_between_own_fields or self._writer.is_retired(self._record, key)
            ):
                layout.insert(self._position(key, layout), key)
        # Any further items belong to fields that were removed from the end of the record.
        return layout + self._guess_trailing_keys(items[len(layout) :], layout)

    def _remove_added_keys(self, layout: list[str], item_count: int) -> None:
        """Remove from ``layout`` the keys that this record got only after the data was written.

        ``layout`` is the presumed order of the array's items. It may hold too many keys, because
        the writing version may have had a key only in other record types. Raises ``TypeError`` if
        the array's ``item_count`` does not show which fields it lacks.
        """
        # More record types have these keys now than had them then, so they may be new in this one.
        maybe_added = [key for key in layout if self._writer.record_count_change(key) > 0]
        certain_count = len(layout) - len(maybe_added)
        if item_count >= len(layout):
            return  # the array has all fields
        if maybe_added == layout[certain_count:]:
            return  # the doubtful fields come last, so their absence shifts no others
        # The array must be short by exactly the doubtful fields. With ``omit_defaults`` even that
        # proves nothing, because it may be short since its last fields hold defaults.
        if certain_count != item_count or omits_defaults(self._record.kind):
            raise self._ambiguous(maybe_added[0])
        for key in maybe_added:
            layout.remove(key)

    def _lies_between_own_fields(self, key: str) -> bool:
        """Return whether the signature has fields of this record both before and after a key."""
        index = self._signature_keys.index(key)
        before = [
            each for each in self._keys_of_known_order if self._signature_keys.index(each) < index
        ]
        return 0 < len(before) < len(self._keys_of_known_order)

    def _position(self, key: str, layout: list[str]) -> int:
        """Return the index in ``layout``, a list of keys, at which a removed field used to be.

        Each known fact narrows the range of possible indexes. Raises ``TypeError`` unless exactly
        one remains.
        """
        lowest_index = 0
        highest_index = len(layout)
        # Each record type that has lost this key has an encoded default, or b"" if it had none.
        had_default = all(self._writer.former_defaults(key))
        if had_default:
            # A positional field with a default follows the required ones.
            fields = self._record.fields.values()
            positional_names = self._record.kind.__match_args__
            lowest_index = sum(
                each.is_required and each.name in positional_names for each in fields
            )
        # The old signature lists each key only where it first occurs. So it shows the order of two
        # fields of this record if neither key also belongs to an earlier record type.
        if key not in self._keys_of_earlier_records:
            signature_index = self._signature_keys.index(key)
            for position, other_key in enumerate(layout):
                is_own_removed = (
                    other_key in self._removed_keys
                    and other_key not in self._keys_of_earlier_records
                )
                is_order_known = other_key in self._keys_of_known_order or is_own_removed
                if is_order_known:
                    if self._signature_keys.index(other_key) < signature_index:
                        lowest_index = max(lowest_index, position + 1)
                    else:
                        highest_index = min(highest_index, position)
        if lowest_index != highest_index:
            raise self._ambiguous(key)
        return lowest_index

    def _guess_trailing_keys(self, items: Sequence[Any], layout: list[str]) -> list[str]:
        """Guess the keys of the removed fields that ``items``, the end of an array, belonged to.

        ``layout`` has the keys of the preceding items. The only clue is the old signature. The
        result is shorter than ``items`` if there are too few candidates.
        """
        # Locate this record in the signature, by the keys that no type before it has.
        own_listed_keys = [
            key
            for key in self._signature_keys
            if key in layout and key not in self._keys_of_earlier_records
        ]
        # The best candidates are the removed keys that directly follow them.
        removed_after_record = self._removed_keys_after(own_listed_keys)
        if own_listed_keys and len(removed_after_record) >= len(items):
            return removed_after_record[: len(items)]  # they suffice to name all items
        # This record may also have shared a removed key with a type before it. The signature would
        # not repeat that key for this record, so such keys are the next best candidates.
        removed_shared_keys = [
            key
            for key in self._removed_keys
            if key in self._keys_of_earlier_records and key not in layout
        ]
        return self._assign_keys(items, removed_after_record + removed_shared_keys)

    def _removed_keys_after(self, own_listed_keys: list[str]) -> list[str]:
        """Return the run of removed keys that follows this record's keys in the old signature.

        If the signature lists none of this record's keys, the run starts where the keys of the
        earlier record types end.
        """
        preceding = own_listed_keys or [
            key for key in self._signature_keys if key in self._keys_of_earlier_records
        ]
        start = self._signature_keys.index(preceding[-1]) + 1 if preceding else 0
        return list(takewhile(self._removed_keys.__contains__, self._signature_keys[start:]))

    def _assign_keys(self, items: Sequence[Any], candidates: list[str]) -> list[str]:
        """Choose a different field key for each array item, until the candidates are used up.

        ``candidates`` has the most likely key first. The chosen keys are removed from it.
        """
        chosen_keys = []
        for item in items[: len(candidates)]:
            # Prefer a field whose default equals the item. Otherwise take the most likely one.
            keys_with_equal_default = [
                key for key in candidates if self._writer.holds_default(self._record, key, item)
            ]
            best_key = (keys_with_equal_default or candidates)[0]
            chosen_keys.append(best_key)
            candidates.remove(best_key)
        return chosen_keys

    def _ambiguous(self, key: str) -> TypeError:
        return TypeError(
            f"the position of {key!r} in the array_like Struct {self._record.name} is unknown, "
            "because other record types of the method have fields of the same names"
        )


def as_array(record: Record, named: Mapping[Any, Any]) -> list[Any]:
    """Return the array form of an ``array_like`` Struct whose field values are given by key.

    Missing fields at the end are left out. Any other gap gets its field's constant default, or
    raises ``TypeError``.
    """
    keys = list(record.fields)
    while keys and keys[-1] not in named:
        keys.pop()
    adapted = list(record.tag.values())
    for key in keys:
        if key not in named and not record.fields[key].full_default:
            raise TypeError(f"{record.name}.{key} is missing, and has no constant default")
        adapted.append(
            named[key] if key in named else msgspec.msgpack.decode(record.fields[key].full_default)
        )
    return adapted
