"""The defaults that one member has given to data which is older than a field or parameter.

Such data gets the default of the class that loads it, and reads then show that value. Until a
snapshot saves it, each start must give the same value, even if the class has another default by
then. So a member records its defaults before it serves, which costs the same at any size of state.

A member that has joined later, or has skipped a version, cannot know what the others have given.
It uses its own default, and reports that as a guess, so that its whole copy is compared (V3).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from clusterconsensus.machine.calls.recorded_defaults import constant_of
from clusterconsensus.machine.calls.sameness import encode_value, varies
from clusterconsensus.machine.fields import Field, is_sentinel, record_fields
from clusterconsensus.machine.saved_values import SavedValue, save

_NO_TYPE = "?"
"""The ``type_name`` of a default that can be compared, but not restored."""

_UNKNOWN = SavedValue(b"", type_name=_NO_TYPE)
"""A default that varies, depends on other fields, or has no encoding."""

_REQUIRED = SavedValue(b"", type_name="(required)")
_SENTINEL = SavedValue(b"", type_name="(sentinel)")

Owner = Callable[..., object]
"""A record type, or the function of a method."""


class Period(NamedTuple):
    """A default that this member used for the log up to a sequence."""

    last_seq: int
    value: SavedValue


class FieldHistory(msgspec.Struct, array_like=True):
    """The defaults of one field or parameter on one member."""

    generation: int
    """Higher for a field that a later deploy has added."""
    is_complete: bool
    """Whether this member has run every version that had the field."""
    value: SavedValue | None = None
    """The latest default, or None if no data has needed the result of its factory."""
    earlier: list[Period] = []
    added_seq: int = 0
    """The end of the log when the field was added; 0 if it is as old as its owner's history."""


Histories = dict[str, dict[str, FieldHistory]]
"""By the name of the owner, and the key of the field."""


@dataclass(frozen=True)
class Start:
    """The circumstances of a member's start."""

    base_seq: int
    """The log begins after this sequence."""
    snapshot_seq: int
    last_seq: int
    is_next_version: bool
    """Whether this class, or the version just before it, was the last to run on the member."""


class DefaultHistory:
    """The histories of all fields and parameters of one member's class.

    Arguments:
        applied_seq: Returns the sequence after which the member is loading data.
    """

    def __init__(self, applied_seq: Callable[[], int] = int) -> None:
        self._applied_seq = applied_seq
        self._fields: dict[tuple[Owner, str], FieldHistory] = {}
        self.histories: Histories = {}
        """The record to save."""
        self.loss = ""
        """Why the earlier defaults are unknown, if their record is corrupt."""
        self.has_guessed = False
        """Whether other members may have given some data another default."""
        self.needs_snapshot = False
        """Whether some data has got a default that a later start could not restore."""

    def __reduce__(self) -> tuple[object, ...]:
        return DefaultHistory, ()  # a copy of a machine does not belong to its member

    def resume(
        self, saved: Histories, owners: Mapping[Owner, Iterable[Field]], start: Start
    ) -> None:
        """Continue the saved histories with the defaults of this class, and drop removed fields."""
        names = names_of(owners)
        removed = [fields for name, fields in saved.items() if name not in names.values()]
        generations = [each.generation for fields in saved.values() for each in fields.values()]
        generation = max(generations, default=0) + 1
        for owner, fields in owners.items():
            by_key = {field.key: field for field in fields}
            name = names[owner]
            previous = saved.get(name) or _renamed(removed, by_key)
            self.histories[name] = {}
            for key, field in by_key.items():
                if key in previous:
                    history = _continued(previous[key], owner, field, start)
                else:
                    history = FieldHistory(generation, start.is_next_version)
                    history.added_seq = start.last_seq if previous else 0
                    if previous or _is_constant(field):  # a factory may have side effects
                        history.value = _saved_default(owner, field)
                self.histories[name][key] = history
                self._fields[owner, key] = history
                if history.value == _UNKNOWN:
                    self.needs_snapshot |= _is_newer_than_snapshot(history, start)

    def protect_undescribed(self, kind: type, start: Start) -> None:
        """Protect the added fields of a record type that calls and snapshots do not describe.

        Its older data always gets today's defaults. So a snapshot must save that data, and another
        copy must confirm it after a default has changed.
        """
        for field in record_fields(kind) or ():
            history = self._fields[kind, field.key]
            self.needs_snapshot |= _is_newer_than_snapshot(history, start)
            has_changed = any(start.snapshot_seq < each.last_seq for each in history.earlier)
            self.has_guessed |= has_changed and history.added_seq > 0

    def generation(self, owner: Owner, key: str) -> int:
        """Return a number that is higher for a field that was added later, or 0 if none exists."""
        history = self._fields.get((owner, key))
        return 0 if history is None else history.generation

    def is_complete(self, owner: Owner, key: str) -> bool:
        """Return whether this member has run every version that had a field."""
        history = self._fields.get((owner, key))
        return history is not None and history.is_complete

    def earlier_default(self, owner: Owner, field: Field) -> SavedValue | None:
        """Return the value for data that is older than a field, unless that is today's default.

        Raises:
            TypeError: the value is unknown.
        """
        history = self._fields.get((owner, field.key))
        if history is None:
            return None
        if self.loss:
            raise TypeError(f"the value of {owner.__name__}.{field.key} is unknown: {self.loss}")
        if history.value is None:
            history.value = _saved_default(owner, field)
        periods = [each for each in history.earlier if self._applied_seq() < each.last_seq]
        value = periods[0].value if periods else history.value
        is_first = len(periods) == len(history.earlier)
        if value != _SENTINEL:  # a signature does not show whether it has such a parameter
            self.has_guessed |= not (history.is_complete and is_first)
        self.needs_snapshot |= value.type_name == _NO_TYPE
        if value == history.value:
            return None
        with suppress(Exception):  # validators may raise anything
            value.load(field.annotation)
            return value
        with suppress(Exception):
            if value.resembles(_default(owner, field)):
                return None
        raise lost_default(owner.__name__, field.key)


def lost_default(owner: str, key: str) -> TypeError:
    """Return the error for old data that cannot get the default which it had before."""
    return TypeError(
        f"the default of the field {owner}.{key} has changed, and older data cannot keep the "
        "previous one: start the previous class, and take a snapshot"
    )


def names_of(owners: Collection[Owner]) -> dict[Owner, str]:
    """Return the names under which histories are saved. Ambiguous ones include their origin."""
    counts = Counter(owner.__name__ for owner in owners)
    seen: Counter[str] = Counter()
    names = {}
    for owner in owners:
        origin = f"{owner.__module__}.{owner.__qualname__}"
        seen[origin] += 1
        is_unique = counts[owner.__name__] == 1
        names[owner] = owner.__name__ if is_unique else f"{origin} {seen[origin]}"
    return names


def _renamed(
    removed: list[dict[str, FieldHistory]], fields: Mapping[str, Field]
) -> dict[str, FieldHistory]:
    """Return the histories of the removed record whose fields are most like those of a new one."""
    similar = [each for each in removed if not each.keys().isdisjoint(fields)]
    return min(similar, key=lambda each: len(each.keys() ^ fields.keys()), default={})


def _continued(old: FieldHistory, owner: Owner, field: Field, start: Start) -> FieldHistory:
    """Return a history that ends with this version's default."""
    value = old.value
    if _is_constant(field) or value not in (None, _UNKNOWN):
        value = _saved_default(owner, field)
    earlier = [period for period in old.earlier if period.last_seq >= start.base_seq]
    if old.value is not None and old.value not in (value, _REQUIRED):
        earlier.append(Period(start.last_seq, old.value))
    is_complete = old.is_complete and old.value is not None
    return FieldHistory(old.generation, is_complete, value, earlier, old.added_seq)


def _is_newer_than_snapshot(history: FieldHistory, start: Start) -> bool:
    return history.added_seq > 0 and history.added_seq >= start.snapshot_seq


def _is_constant(field: Field) -> bool:
    has_factory = callable(field.factory) or getattr(field.plain_default, "default_factory", None)
    return not has_factory or bool(constant_of(field))


def _default(owner: Owner, field: Field) -> object:
    described = getattr(owner, "__pydantic_fields__", {}).get(field.name)
    if described is not None:
        return described.get_default(call_default_factory=True)
    return field.factory() if callable(field.factory) else field.plain_default


def _saved_default(owner: Owner, field: Field) -> SavedValue:
    if not field.has_default:
        return _REQUIRED
    if is_sentinel(field.plain_default) and not callable(field.factory):
        return _SENTINEL
    with suppress(Exception):  # a factory may need arguments, or the value has no encoding
        if _is_constant(field) or not varies(lambda: _default(owner, field), (owner, field.key)):
            value = _default(owner, field)
            saved = save(value, field.annotation)
            return saved or SavedValue(encode_value(value), type_name=_NO_TYPE)
    return _UNKNOWN
