"""Pairs the members of a set, or the keys of a dict, with their decoded counterparts.

Equality cannot do that, because NaN, a time in a repeated hour and a converted value are unequal to
their counterparts. Members are grouped by a summary of their content instead, in linear time.
"""

from collections.abc import Collection, Hashable, Iterator, Mapping, Set
from enum import Enum
from itertools import chain, repeat
from typing import Any

import msgspec

from clusterconsensus.codec.kinds import BINARY, EXACT, SEQUENCES, TEXTS
from clusterconsensus.codec.records import is_record, is_root_model, values_of
from clusterconsensus.codec.scalars import instant, is_nan


def pair_members(
    sent: Collection[Any], arrived: Collection[Any], *, is_ordered: bool
) -> Iterator[tuple[Any, list[Any]]]:
    """Yield each sent member with the arrived members that it may have become.

    Members that resemble no other are paired in order. Surplus arrived ones are paired with
    ``msgspec.UNSET``.

    Arguments:
        is_ordered: Whether both collections have the same order, as the keys of dicts do.
    """
    groups: dict[Hashable, list[Any]] = {}
    for member in arrived:
        groups.setdefault(_summary(member), []).append(member)
    unused = dict(groups)
    unpaired = []
    for member in sent:
        summary = _summary(member)
        if summary in groups:
            unused.pop(summary, None)
            yield member, groups[summary]
        else:
            unpaired.append((summary, member))
    remaining = list(unused.items())
    if not is_ordered:
        unpaired.sort(key=lambda pair: repr(pair[0]))
        remaining.sort(key=lambda pair: repr(pair[0]))
    # Several spellings of one value, such as a UUID, become one member of a set.
    merged = [] if is_ordered or not remaining else remaining[-1][1]
    counterparts = chain((group for _, group in remaining), repeat(merged))
    yield from zip((member for _, member in unpaired), counterparts, strict=False)
    yield from ((msgspec.UNSET, group) for _, group in remaining[len(unpaired) :])


def _summary(value: Any) -> Hashable:
    """Return the content of a value without its types."""
    kind = type(value)
    if kind in EXACT:
        found: Hashable = value
        return found
    if isinstance(value, Enum):
        return _summary(value.value)
    if is_record(kind):
        return _summary(value.root if is_root_model(kind) else values_of(value))
    if isinstance(value, Mapping):
        return tuple(map(_summary, value.values()))
    if isinstance(value, SEQUENCES):
        return tuple(map(_summary, value))
    if isinstance(value, Set):
        return frozenset(map(_summary, value))
    if (moment := instant(value)) is not None:
        return moment
    if isinstance(value, TEXTS):
        return _summary(msgspec.to_builtins(value, enc_hook=str))
    if isinstance(value, BINARY):
        return bytes(value)
    if isinstance(value, int | float | str):
        return "NaN" if is_nan(value) else value
    if hasattr(value, "get_secret_value"):
        return _summary(value.get_secret_value())
    return str(value)
