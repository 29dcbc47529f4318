"""Gives a call the defaults of its ``Attachment``, where this version would compute others.

The call is converted as usual, and a value that differs is then replaced. If a hook or validator
may have read that value, the call is converted again with the logged value as a given one. It is
refused if the hook would notice the difference.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import Any

import msgspec

from clusterconsensus.codec.canonical import force_setattr
from clusterconsensus.codec.nesting import SIMPLE, is_flat
from clusterconsensus.codec.records import is_model, runs_own_code
from clusterconsensus.machine.calls.attachments import Attachment, Path, parts_of, value_of
from clusterconsensus.machine.calls.logged_defaults import logged_defaults_of
from clusterconsensus.machine.calls.methods import Arguments, Caller, Method
from clusterconsensus.machine.calls.sameness import is_same
from clusterconsensus.machine.fields import Field, record_fields
from clusterconsensus.machine.saved_values import SavedValue, Saver, save
from clusterconsensus.machine.snapshots.evolution import changed_default


class _Logged(msgspec.Struct, frozen=True):
    """The logged value of one field of one record."""

    record: str
    key: str
    path: Path
    saved: SavedValue
    is_in_data: bool


class _Converted:
    """The result of one conversion of a call, with its records by path."""

    def __init__(self, bound: Arguments, values: Mapping[int | str, object]) -> None:
        self.bound = bound
        self.values = values
        self.records: dict[Path, Any] = {}
        pending: list[tuple[Path, object]] = [((step,), value) for step, value in values.items()]
        seen = set()
        pending.reverse()
        while pending:  # in the order in which the paths were assigned
            path, value = pending.pop()
            if is_flat(value) or id(value) in seen:
                continue
            seen.add(id(value))
            if record_fields(type(value)):
                self.records[path] = value
            for step, part in reversed(list(parts_of(value))):
                if type(part) not in SIMPLE:
                    pending.append(((*path, step), part))

    def field(self, logged: _Logged) -> Field | None:
        """Return the field of a logged value, or None if this version lacks it."""
        for field in record_fields(type(self.records.get(logged.path))) or ():
            if field.key == logged.key:
                return field
        return None

    def value(self, logged: _Logged, field: Field) -> object:
        """Return the value that the field has now."""
        return value_of(self.records[logged.path], field.name)

    def has_hook_for(self, logged: _Logged) -> bool:
        """Return whether code of a field's record, or of one around it, may have read the field."""
        paths = (logged.path[:length] for length in range(len(logged.path) + 1))
        kinds: list[type] = [type(self.records[path]) for path in paths if path in self.records]
        return any(map(runs_own_code, kinds))


Changes = list[tuple[_Logged, Field]]


class AttachedCall:
    """A call with an attachment.

    Arguments:
        caller: The version that received the call, if it has another signature.
    """

    def __init__(
        self,
        method: Method,
        caller: Caller | None,
        machine: object,
        args: Sequence[object],
        named: Mapping[str, object],
        attachment: Attachment,
    ) -> None:
        self._method = method
        self._caller = caller
        self._machine = machine
        self._args = args
        self._named = named
        self._parameters = attachment.parameters
        self._logged = [
            _Logged(omitted.record, key, path, saved, omitted.is_in_data)
            for omitted in attachment.fields
            for path in omitted.paths
            for key, saved in omitted.values.items()
        ]
        self._adapt = None if caller is None else partial(method.adapt_default, caller)
        self._saver = Saver()
        self._adapted: dict[tuple[int, SavedValue], SavedValue | None] = {}

    def bind(self) -> Arguments:
        """Convert the arguments.

        Raises:
            Exception: the call would fail or change its meaning.
        """
        bound = self._bind_fields()
        if not self._parameters:
            return bound
        current = self._method.by_name(bound)
        for name, saved in self._parameters.items():
            field = self._method.optional_parameters.get(name)
            if field is None or self._is_current(saved, field, current.arguments[name]):
                continue
            try:
                current.arguments[name] = saved.load(field.annotation, self._adapt)
            except Exception as error:
                if not saved.resembles(current.arguments[name]):
                    raise TypeError(f"the default of {name!r} has changed") from error
        return current.args, current.kwargs

    def _bind_fields(self) -> Arguments:
        """Convert the arguments, and give the omitted fields of records their logged values.

        If that fails, this version's defaults are accepted if they all resemble the logged ones.
        """
        try:
            converted = self._convert()
        except (TypeError, ValueError, msgspec.ValidationError) as refusal:
            return self._bind_despite(refusal)
        changes = self._changes(converted)
        if not changes:
            return converted.bound
        is_equal = all(
            logged.saved.resembles(converted.value(logged, field)) for logged, field in changes
        )
        try:
            return self._restore(converted, changes)
        except MemoryError:
            raise
        except Exception as error:  # validators may raise anything
            if is_equal:
                return self._convert().bound
            logged, _ = changes[0]
            raise changed_default(logged.record, logged.key) from error

    def _bind_despite(self, refusal: Exception) -> Arguments:
        """Bind a call whose usual conversion has failed with ``refusal``, or raise that error.

        The first attempt ignores changed defaults for which the attachment has values. The second
        passes those values as given ones, which is safe only if no hook can read them.
        """
        if self._caller is not None:
            attached = frozenset((logged.record, logged.key) for logged in self._logged)
            self._caller = msgspec.structs.replace(self._caller, attached=attached)
        with suppress(Exception):  # validators may raise anything
            converted = self._convert()
            return self._restore(converted, self._changes(converted))
        with suppress(Exception):  # a field may have become required
            known = [each for each in self._logged if each.key in self._method.signature.fields]
            converted = self._convert(given=known)
            is_unnoticed = not any(converted.has_hook_for(logged) for logged in known)
            if is_unnoticed:
                self._replace(converted, self._changes(converted))
                return converted.bound
        raise refusal

    def _restore(self, converted: _Converted, changes: Changes) -> Arguments:
        """Return the arguments with the logged values, or raise any exception."""
        self._replace(converted, changes)
        if not any(converted.has_hook_for(logged) for logged, _ in changes):
            return converted.bound
        given = self._convert_with(changes)
        if is_same(given.values, converted.values) or self._hooks_ignore_origin(changes):
            return given.bound
        raise TypeError("a hook treats a given value unlike a default")

    def _hooks_ignore_origin(self, changes: Changes) -> bool:
        """Return whether giving this version's defaults has the same result as omitting them."""
        omitted = self._convert()
        own: Changes = []
        for logged, field in changes:
            saved = save(omitted.value(logged, field), field.annotation)
            if saved is None:
                return False
            own.append((msgspec.structs.replace(logged, saved=saved), field))
        return is_same(self._convert_with(own).values, omitted.values)

    def _convert_with(self, changes: Changes) -> _Converted:
        """Convert the call with the values of ``changes`` as given ones, so that hooks see them.

        The conversion may alter a given value, so each is set again afterwards.
        """
        converted = self._convert(given=[logged for logged, _ in changes])
        self._replace(converted, changes)
        return converted

    def _convert(self, given: Collection[_Logged] = ()) -> _Converted:
        """Convert the call, with some logged values added to its data."""
        method = self._method
        args = self._args
        named = self._named
        if given or logged_defaults_of(method).has_hooks:  # these may change their input
            args, named = deepcopy((args, named))
        for logged in given:
            _data_of(logged, args, named)[logged.key] = msgspec.msgpack.decode(logged.saved.data)
        if self._caller is None:
            bound = method.bind(self._machine, args, named)
        else:
            bound = method.bind_as(self._caller, self._machine, args, named)
        converted = _Converted(bound, method.given_values(args, named, bound))
        for logged in given:
            if is_model(type(converted.records.get(logged.path))):
                converted.records[logged.path].model_fields_set.discard(logged.key)
        return converted

    def _changes(self, converted: _Converted) -> Changes:
        """Return the logged values that a conversion lacks."""
        changes = []
        for logged in self._logged:
            field = converted.field(logged)
            if field and not self._is_current(logged.saved, field, converted.value(logged, field)):
                changes.append((logged, field))
        return changes

    def _is_current(self, saved: SavedValue, field: Field, value: object) -> bool:
        """Return whether a logged default equals the ``value`` that this version has computed."""
        own = self._saver.save(field, value)
        if own is None or self._adapt is None:
            return own == saved
        key = (id(field), saved)
        if key not in self._adapted:  # its records may have other fields now
            self._adapted[key] = saved
            with suppress(Exception):  # validators may raise anything
                loaded = saved.load(field.annotation, self._adapt)
                self._adapted[key] = save(loaded, field.annotation)
        return own == self._adapted[key]

    def _replace(self, converted: _Converted, changes: Changes) -> None:
        """Set the logged values on the converted records, even on frozen ones."""
        for logged, field in changes:
            value = logged.saved.load(field.annotation, self._adapt)
            force_setattr(converted.records[logged.path], field.name, value)


def _data_of(
    logged: _Logged, args: Sequence[object], named: Mapping[str, object]
) -> dict[str, object]:
    """Return the plain data of a value's record, or raise ``LookupError`` or ``TypeError``."""
    data: Any = args if isinstance(logged.path[0], int) else named
    for step in logged.path:
        is_root_model = step == "root" and step not in data
        if not is_root_model:
            data = data[step]
    if not logged.is_in_data or not isinstance(data, dict):
        raise TypeError(f"the data of {logged.record} cannot take the field {logged.key!r}")
    return data
