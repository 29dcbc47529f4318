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
    """Return the items after the tag by the writer's field names. Unknown names are positions.

    Arguments:
        earlier: The field names of the record types that precede this one in ``Fields``.

    Raises:
        TypeError: the position of a field cannot be determined.
    """
    own = list(record.fields)
    if record.name in writer.records:
        layout = list(writer.records[record.name])
    elif writer.is_known and any(key in writer.fields for key in own):
        layout = _Inference(record, writer, earlier).layout(items)
    else:
        layout = own
    layout = layout + [str(index) for index in range(len(layout), len(items))]
    return dict(zip(layout, items, strict=False))


class _Inference:
    def __init__(self, record: Record, writer: Writer, earlier: set[str]) -> None:
        self._record = record
        self._writer = writer
        self._earlier = earlier
        self._order = list(writer.fields)
        self._surplus = [
            key for key in self._order if writer.surplus(key) > 0 and key not in record.fields
        ]
        self._anchors = [
            key
            for key in self._order
            if key in record.fields and key not in earlier and not writer.surplus(key)
        ]
        """The fields whose place in ``Fields`` is their place in this record."""

    def layout(self, items: Sequence[Any]) -> list[str]:
        """Return the writer's fields, as far as they are known."""
        layout = [key for key in self._record.fields if key in self._writer.fields]
        if [key for key in layout if key in self._anchors] != self._anchors:
            raise TypeError(f"the order of the fields of {self._record.name} has changed")
        self._remove_absent(layout, len(items))
        for key in self._surplus:
            is_inside = key not in self._earlier and all(self._anchors_around(key))
            if len(layout) < len(items) and (
                is_inside or self._writer.is_retired(self._record, key)
            ):
                layout.insert(self._position(key, layout), key)
        return layout + self._trailing(items[len(layout) :], layout)

    def _remove_absent(self, layout: list[str], length: int) -> None:
        """Remove the fields that the writer has only in other record types."""
        absent = [key for key in layout if self._writer.surplus(key) < 0]
        if length >= len(layout) or absent == layout[len(layout) - len(absent) :]:
            return
        if len(layout) - len(absent) != length or omits_defaults(self._record.kind):
            raise self._ambiguous(absent[0])
        for key in absent:
            layout.remove(key)

    def _anchors_around(self, key: str) -> tuple[list[str], list[str]]:
        index = self._order.index(key)
        before = [each for each in self._anchors if self._order.index(each) < index]
        return before, self._anchors[len(before) :]

    def _position(self, key: str, layout: list[str]) -> int:
        first, last = 0, len(layout)
        if all(self._writer.other_defaults(key)):
            # A positional field with a default follows the required ones.
            fields = self._record.fields.values()
            positional = self._record.kind.__match_args__
            first = sum(each.is_required and each.name in positional for each in fields)
        if key not in self._earlier:
            index = self._order.index(key)
            for position, other in enumerate(layout):
                if other in self._anchors or (
                    other in self._surplus and other not in self._earlier
                ):
                    if self._order.index(other) < index:
                        first = max(first, position + 1)
                    else:
                        last = min(last, position)
        if first != last:
            raise self._ambiguous(key)
        return first

    def _trailing(self, items: Sequence[Any], layout: list[str]) -> list[str]:
        """Return the names of the items that follow all known fields."""
        placed = [key for key in self._order if key in layout and key not in self._earlier]
        last = placed[-1:] or [key for key in self._order if key in self._earlier][-1:]
        following = self._order[self._order.index(last[0]) + 1 :] if last else self._order
        run = list(takewhile(self._surplus.__contains__, following))
        if placed and len(run) >= len(items):
            return run[: len(items)]
        shared = [key for key in self._surplus if key in self._earlier and key not in layout]
        unused, names = run + shared, []
        for item in items[: len(unused)]:
            fitting = [key for key in unused if self._writer.holds_default(self._record, key, item)]
            names.append((fitting or unused)[0])
            unused.remove(names[-1])
        return names

    def _ambiguous(self, key: str) -> TypeError:
        return TypeError(
            f"the position of {key!r} in the array_like Struct {self._record.name} is unknown, "
            "because other record types of the method have fields of the same names"
        )
