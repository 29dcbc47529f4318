"""Names the items of an ``array_like`` Struct that another version of the class has written.

A snapshot lists the fields of each record type. A call has only ``Fields``: all field names in the
order of their first occurrence. The writer's order follows from that, unless several record types
have a field of the same name.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from typing import Any

from clusterconsensus.codec.records import omits_defaults
from clusterconsensus.machine.snapshots.slots import Record
from clusterconsensus.machine.snapshots.writer import Writer


def name_items(
    record: Record, items: Sequence[Any], writer: Writer, earlier: set[str]
) -> dict[str, Any]:
    """Return the items of an array-like record by the field names of the version that wrote it.

    ``items`` does not include the tag. An item whose name is unknown gets its position as its name.

    Arguments:
        earlier: The field names of the record types that precede this one in ``Fields``.

    Raises:
        TypeError: the position of a field cannot be determined.
    """
    own = list(record.fields)
    if record.name in writer.records:  # that version has listed this record's fields
        layout = list(writer.records[record.name])
    elif writer.is_known and any(key in writer.fields for key in own):
        # It has listed the fields of all its records together, so derive this one's order.
        layout = _Inference(record, writer, earlier).layout(items)
    else:
        layout = own  # nothing is known, so assume the same fields
    layout = layout + [str(index) for index in range(len(layout), len(items))]
    return dict(zip(layout, items, strict=False))


class _Inference:
    """The derivation of the writer's order of the fields of one record type."""

    def __init__(self, record: Record, writer: Writer, earlier: set[str]) -> None:
        self._record = record
        self._writer = writer
        self._earlier_keys = earlier
        """The field names of the record types that precede this one in ``Fields``."""
        self._written_keys = list(writer.fields)
        """All field names of the writer, in the order of their first occurrence."""
        self._removed_keys = [
            key
            for key in self._written_keys
            if writer.surplus(key) > 0 and key not in record.fields
        ]
        """The names that this record lacks, and that more record types of the writer have."""
        self._anchors = [
            key
            for key in self._written_keys
            if key in record.fields and key not in earlier and not writer.surplus(key)
        ]
        """The fields whose place in ``Fields`` is their place in this record."""

    def layout(self, items: Sequence[Any]) -> list[str]:
        """Return the names that an array's items had in the version that wrote it, if known.

        It starts from the fields that both versions have, and inserts those that this version has
        removed. Raises ``TypeError`` if the order has changed or is ambiguous.
        """
        layout = [key for key in self._record.fields if key in self._writer.fields]
        # Anchors are the fields whose relative order in the writing version is certain.
        if [key for key in layout if key in self._anchors] != self._anchors:
            raise TypeError(f"the order of the fields of {self._record.name} has changed")
        self._remove_absent(layout, len(items))
        for key in self._removed_keys:
            # A removed field belongs to this record if it lies between two anchors, or if this
            # record has retired it.
            is_inside = key not in self._earlier_keys and all(self._anchors_around(key))
            if len(layout) < len(items) and (
                is_inside or self._writer.is_retired(self._record, key)
            ):
                layout.insert(self._position(key, layout), key)
        return layout + self._trailing(items[len(layout) :], layout)

    def _remove_absent(self, layout: list[str], length: int) -> None:
        """Remove from ``layout`` the fields that the writing version had only in other records.

        ``length`` is the number of items in the array. Raises ``TypeError`` if it does not show
        which fields the array lacks.
        """
        # Fewer record types had these keys than have them now, so they may be new in this one.
        absent = [key for key in layout if self._writer.surplus(key) < 0]
        if length >= len(layout) or absent == layout[len(layout) - len(absent) :]:
            return  # the array has all fields, or the doubtful ones come last and shift no others
        # With ``omit_defaults``, an array may also be short because its last fields hold defaults.
        if len(layout) - len(absent) != length or omits_defaults(self._record.kind):
            raise self._ambiguous(absent[0])
        for key in absent:
            layout.remove(key)

    def _anchors_around(self, key: str) -> tuple[list[str], list[str]]:
        """Return the fields of known position that precede a key, and those that follow it."""
        index = self._written_keys.index(key)
        before = [each for each in self._anchors if self._written_keys.index(each) < index]
        return before, self._anchors[len(before) :]

    def _position(self, key: str, layout: list[str]) -> int:
        """Return the index in ``layout`` at which the writer had a removed field.

        Each known fact narrows the range of possible indexes. Raises ``TypeError`` unless exactly
        one remains.
        """
        lowest = 0
        highest = len(layout)
        if all(self._writer.other_defaults(key)):  # the removed field had a default
            # A positional field with a default follows the required ones.
            fields = self._record.fields.values()
            positional = self._record.kind.__match_args__
            lowest = sum(each.is_required and each.name in positional for each in fields)
        # The signature lists each name where it first occurs. Unless that is in an earlier record,
        # it gives the field's order relative to others of which the same holds.
        if key not in self._earlier_keys:
            index = self._written_keys.index(key)
            for position, other in enumerate(layout):
                is_own_removed = other in self._removed_keys and other not in self._earlier_keys
                if other in self._anchors or is_own_removed:
                    if self._written_keys.index(other) < index:
                        lowest = max(lowest, position + 1)
                    else:
                        highest = min(highest, position)
        if lowest != highest:
            raise self._ambiguous(key)
        return lowest

    def _trailing(self, items: Sequence[Any], layout: list[str]) -> list[str]:
        """Guess the field names of ``items``, which follow all the fields in ``layout``.

        They belong to fields that this version has removed. The result is shorter than ``items`` if
        there are too few candidates.
        """
        # Find where this record's known fields end among all names in the signature. The removed
        # fields directly after that place are the best candidates.
        placed = [
            key for key in self._written_keys if key in layout and key not in self._earlier_keys
        ]
        last = placed[-1:] or [key for key in self._written_keys if key in self._earlier_keys][-1:]
        start = self._written_keys.index(last[0]) + 1 if last else 0
        following = self._written_keys[start:]
        adjacent = list(takewhile(self._removed_keys.__contains__, following))
        if placed and len(adjacent) >= len(items):
            return adjacent[: len(items)]
        # A name that an earlier record also has is listed only there, so its position is unknown.
        shared = [
            key for key in self._removed_keys if key in self._earlier_keys and key not in layout
        ]
        unused = adjacent + shared
        names = []
        for item in items[: len(unused)]:
            # Prefer a field whose default the item holds.
            fitting = [key for key in unused if self._writer.holds_default(self._record, key, item)]
            names.append((fitting or unused)[0])
            unused.remove(names[-1])
        return names

    def _ambiguous(self, key: str) -> TypeError:
        return TypeError(
            f"the position of {key!r} in the array_like Struct {self._record.name} is unknown, "
            "because other record types of the method have fields of the same names"
        )
