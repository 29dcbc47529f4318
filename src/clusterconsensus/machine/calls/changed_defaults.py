"""Gives the omitted fields of a call the defaults of the version that received it.

A record treats a given value unlike a default: it converts and validates it, and a model marks it
as set. So such a record is built here and then corrected. If it could still differ from the record
of the other version, the call is refused.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from copy import deepcopy
from typing import Any, is_typeddict

import msgspec

from clusterconsensus.codec.canonical import force_setattr
from clusterconsensus.codec.models import convert
from clusterconsensus.codec.nesting import SIMPLE
from clusterconsensus.codec.records import has_hook, is_model, omits_defaults
from clusterconsensus.machine.calls.legacy.inexact_defaults import are_same_options
from clusterconsensus.machine.calls.recorded_defaults import (
    ABSENT,
    Default,
    Defaults,
    default_of,
    may_have_moved,
    rebuild,
)
from clusterconsensus.machine.calls.sameness import (
    attributes,
    encode_value,
    is_close,
    is_same,
    parts,
)
from clusterconsensus.machine.default_history import DefaultHistory
from clusterconsensus.machine.fields import Field
from clusterconsensus.machine.snapshots.evolution import Adapter, as_array, changed_default
from clusterconsensus.machine.snapshots.slots import Record, Slot
from clusterconsensus.machine.snapshots.writer import Writer

_decode = msgspec.msgpack.Decoder().decode

Data = dict[Any, Any]
"""The plain data of a record."""


class CallAdapter(Adapter):
    """An adapter that builds the records of one call whose omitted fields had other defaults.

    Arguments:
        written: The defaults that the other version recorded beside its signature.
        own: All defaults of this version.
        attached: The records and keys to leave alone, because the call carries their values.
    """

    def __init__(
        self,
        writer: Writer,
        written: Defaults,
        own: Defaults,
        *annotations: Any,
        attached: Collection[tuple[str, str]],
        history: DefaultHistory | None,
    ) -> None:
        super().__init__(writer, *annotations, history=history)
        self._written = written
        self._own = own
        self._attached = attached
        self._changes: dict[tuple[type, str], Default | None] = {}
        self._complete: Callable[[Record, Data, dict[str, bytes]], object] = _build
        self._is_equal = is_same
        self.refusal: TypeError | None = None
        """The error that names a changed default, if the call relies on one."""

    def adapt_part(self, data: Any, slot: Slot) -> Any:
        """Adapt one value. Refuse a named tuple that omits a field whose default has changed."""
        for record in slot.named_tuples if isinstance(data, list) else ():
            for key in list(record.fields)[len(data) :]:
                if self._change(record, key):
                    raise changed_default(record.name, key)
        return super().adapt_part(data, slot)

    def omitted(self, record: Record, key: str) -> Data:
        """Add nothing for an omitted field, because ``adapt_record`` handles them all together."""
        return {}

    def adapt_record(self, data: Data, records: list[Record], slot: Slot) -> Any:
        """Adapt a record's data, and give its omitted fields the other version's defaults.

        The result is plain data if that can carry those defaults, and otherwise the built record. A
        changed default sets ``refusal``, which is raised if the old value is not known exactly.
        """
        data = super().adapt_record(data, records, slot)
        record = records[0]
        changed = {}
        for key in record.fields:
            default = None if key in data else self._change(record, key)
            if default is None:
                continue
            self.refusal = changed_default(record.name, key)
            may_have_been_given = omits_defaults(record.kind) and not default.options
            is_known = default.is_exact or key in self._written
            if may_have_been_given and default.data:
                data = data | {key: _decode(default.data)}
            elif is_typeddict(record.kind) and is_known:
                if default.data:
                    data = data | {key: _decode(default.data)}
            elif default.is_exact:
                changed[key] = default.data
            else:
                raise self.refusal
        try:
            return self._complete(record, data, changed) if changed else data
        except (TypeError, ValueError, msgspec.ValidationError) as error:
            raise changed_default(record.name, min(changed)) from error

    def is_unnoticed(self, bind: Callable[[], object]) -> bool:
        """Return whether validators treat the built records like plain data that omits the fields.

        Only this version's defaults can be tried in both ways. ``bind`` must use this adapter.

        This changes how the adapter builds records, so it must not adapt a real call afterwards.
        """
        built = None
        omitted = None
        self._complete = self._with_own_defaults
        with suppress(Exception):  # the call may be invalid with these defaults
            built = bind()
        self._complete = self._without_own_defaults
        with suppress(Exception):
            omitted = bind()
        return self._is_equal(built, omitted)

    def check_models(self, arguments: Data) -> None:
        """Raise ``TypeError`` if a model in the converted arguments has got a changed default.

        Plain data does not always show which model a union chooses, or what a validator builds.
        """
        pending = list(arguments.values())
        seen = set()
        for value in pending:  # the list grows
            if type(value) in SIMPLE or id(value) in seen:
                continue
            seen.add(id(value))
            if not is_model(type(value)):
                pending += parts(value)
                continue
            record = Record(type(value), {})
            for key in record.fields:
                part = vars(value).get(key)
                if key in value.model_fields_set:
                    pending.append(part)
                    continue
                default = self._change(record, key)
                if default and encode_value(part) != default.data:
                    raise changed_default(record.name, key)

    def _with_own_defaults(self, record: Record, data: Data, changed: dict[str, bytes]) -> object:
        """Build a record with this version's defaults, as far as they are exact."""
        own = {key: default_of(record.fields[key]) for key in changed}
        exact = {key: each.data for key, each in own.items() if each.is_exact}
        return _build(record, data, changed | exact)

    def _without_own_defaults(self, record: Record, data: Data, changed: dict[str, bytes]) -> Data:
        """Return plain data that omits the fields whose defaults are exact in this version.

        The other fields are passed as given values, which a record may convert. So they also relax
        the comparison of ``is_unnoticed`` to ``is_close``.
        """
        for key, default in changed.items():
            if not default_of(record.fields[key]).is_exact:
                data = data | {key: _decode(default)}
                self._is_equal = is_close
        return data

    def _change(self, record: Record, key: str) -> Default | None:
        """Return the other version's default of a field, or None if it has not changed."""
        if (record.name, key) in self._attached:
            return None
        if key not in self._writer.records.get(record.name, [key]):
            return None  # the field is new
        if (record.kind, key) not in self._changes:
            find = self._recorded_change if key in self._written else self._change_in_signature
            self._changes[record.kind, key] = find(record, record.fields[key])
        return self._changes[record.kind, key]

    def _recorded_change(self, record: Record, field: Field) -> Default | None:
        """Find the change of a default that the other version recorded with its record's name.

        Return the old default, None if it is unchanged, or an empty ``Default`` if it is ambiguous.
        """
        before = self._written[field.key]
        now = self._own.get(field.key, [])
        own_names = {name for defaults in self._own.values() for name, _ in defaults}
        common = {name for name, _ in before if name in own_names}

        def candidates(defaults: list[tuple[str, Default]]) -> list[Default]:
            """Return those defaults of the field's name that may belong to this record."""
            if record.name in common:
                return [each for name, each in defaults if name == record.name]
            return [each for name, each in defaults if name not in common]  # it may be renamed

        old = candidates(before)
        if old == candidates(now):
            return None
        if all(each == ABSENT or self._is_current(each, field) for each in old):
            return None
        is_moved = may_have_moved(record.name, field.key, self._writer.fields, self._own)
        if is_moved and record.name not in common:
            return self._change_in_signature(record, field)
        return old[0] if len(set(old)) == 1 else Default()

    def _is_current(self, old: Default, field: Field) -> bool:
        """Return whether a default is this version's, apart from added and removed fields."""
        own = default_of(field, is_constant=bool(old.options))
        data = old.data
        if old.options and data != own.data:
            with suppress(Exception):  # validators may raise anything
                adapter = Adapter(self._writer, field.annotation)
                adapted = adapter.adapt(_decode(data), field.annotation)
                data = encode_value(convert(adapted, field.annotation))
            with suppress(msgspec.DecodeError):  # the order of keys may come from a set
                data = own.data if _decode(data) == _decode(own.data) else data
        # The empty key stands for the default itself, and the others for fields within it.
        common_keys = {"", *self._writer.fields} & {"", *self._own}
        return are_same_options(old.options, own.options, common_keys) and data == own.data

    def _change_in_signature(self, record: Record, field: Field) -> Default | None:
        """Find the change of a default that only the other version's signature describes.

        The result is as for ``_recorded_change``. A signature may list fields without their
        records, so the old default is exact only if it certainly belongs to this record.
        """
        writer = self._writer
        found = writer.changed_defaults(record, field)
        if not found:
            return None
        is_only = len(writer.fields.get(field.key, ())) == 1 and not writer.surplus(field.key)
        is_moved = may_have_moved(record.name, field.key, writer.fields, self._own)
        is_certain = (is_only and not is_moved) or record.name in writer.records
        # Releases up to 0.9.0 did not record whether a default is exact, so judge by the new one.
        own = default_of(field)
        is_exact = is_certain and (own.is_exact or not own.data)
        return Default(found[0], is_exact) if len(found) == 1 else Default()


def _build(record: Record, data: Data, defaults: dict[str, bytes]) -> object:
    """Build a record as if it had other defaults, or raise ``TypeError``.

    The defaults are passed as given values. If the conversion turns one into an equal value of
    another type, such as 0 into 0.0, it is set back, unless a hook may have read it.
    """
    given = deepcopy(data) | {key: _decode(each) for key, each in defaults.items()}
    made = convert(as_array(record, given) if record.is_array else given, record.full_type)
    for key, default in defaults.items():
        field = record.fields[key]
        if is_model(record.kind):
            arrived = attributes(made)[field.name]
            made.model_fields_set.discard(field.name)
        else:
            arrived = convert(_decode(default), field.annotation)  # as ``__post_init__`` got it
        wanted = rebuild(field, default)
        if not is_same(arrived, wanted):
            if arrived != wanted or has_hook(record.kind):
                raise TypeError(f"{field.name} would not arrive unchanged")
            force_setattr(made, field.name, wanted)
    return made
