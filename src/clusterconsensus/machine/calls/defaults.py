"""Adds the omitted fields of a call's records, so that only one member computes their defaults.

A logged value arrives like a given one, which a record may convert, change or refuse. So values are
logged only if the record that they give is exactly the record that the plain data gives. The
exception is a value from a clock or from chance, which no member could compute again.

``logged_defaults`` attaches the values that stay omitted here, unless they are plain constants.

The defaults of a method's own parameters are logged in its ``Signature`` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import datetime
from enum import IntEnum
from functools import lru_cache, partial
from itertools import chain
from typing import Any, TypeVar

import msgspec

from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.codec.models import convert, encode
from clusterconsensus.codec.nesting import SIMPLE
from clusterconsensus.codec.records import has_hook, is_model
from clusterconsensus.codec.round_trip import differences
from clusterconsensus.machine.calls.methods import CODEC_ERRORS, Arguments, Method
from clusterconsensus.machine.calls.recorded_defaults import (
    TIMES_AND_IDS,
    constant_of,
    must_log,
)
from clusterconsensus.machine.calls.sameness import (
    attributes,
    deviates,
    encode_value,
    has_option,
    is_close,
    is_same,
    varies,
)
from clusterconsensus.machine.fields import Field, record_fields, types_in
from clusterconsensus.machine.snapshots.evolution import Adapter, as_array
from clusterconsensus.machine.snapshots.slots import Record, Slot
from clusterconsensus.machine.snapshots.writer import Writer
from clusterconsensus.state import Codec

_decode = msgspec.msgpack.Decoder().decode

Data = dict[Any, Any]
"""The plain data of a record."""
Comparison = Callable[[object, object], bool]


class _Change(IntEnum):
    """The effect of the conversion on plain data, apart from adding constants."""

    NONE = 0
    GIVEN_VALUES = 1
    FIELDS = 2


def with_defaults(method: Method, codec: Codec, data: bytes, bound: Arguments) -> bytes:
    """Return an encoded call that gives every member the same arguments.

    ``data`` is the call as it was sent, and ``bound`` its converted arguments. The result is
    ``data`` if that suffices, or else the call with its omitted fields filled in. The last resort
    is the complete encoding of ``bound``.

    Raises:
        TypeError, msgspec.ValidationError: there is no such call.
    """
    name, args, named = codec.decode_change(data)  # again, since validators may have changed it
    complete = []
    change = _Change.FIELDS
    with suppress(*CODEC_ERRORS):  # the arguments may hold objects that only validators understand
        complete = _decode(encode([bound[0][1:], bound[1]]))
        sent = [*args, *named.values()]
        received = [*complete[0], *complete[1].values()]
        change = _change_between(sent, received, _constants_of(method))
    is_as_sent = change is _Change.NONE
    may_fill = change is _Change.FIELDS or _takes_inherited_defaults(method)
    if is_as_sent and not may_fill:
        return data

    filler = _Filler(is_as_sent=is_as_sent)
    fill = partial(method.adapted, filler, args, named)
    filled = fill() if may_fill else [args, named]
    if is_as_sent and filled == [args, named]:
        return data

    trial = _Trial(name, method, codec, bound)
    unfilled = partial(trial.arrived, [args, named])
    # An endless series, in which each further item runs the factories again.
    candidates = map(trial.arrived, chain([filled], iter(fill, None)))
    # The filler checks each record alone, but its parent or a custom codec may change its data.
    is_checked = not filler.has_filled_nested and type(codec) is MsgpackCodec
    if is_checked or not deviates(candidates, trial.wanted, unfilled, method):
        # Two conversions stand for two members, which must get the same arguments.
        first = trial.arrived(filled)
        second = trial.arrived(filled)
        if not complete or encode(first) == encode(second) or is_close(first, second):
            return codec.encode_change([name, *filled])
    elif not varies(unfilled, method) and not trial.gives_wanted(complete, is_same):
        return data
    # This also covers a record that a validator builds from other data, such as text.
    if trial.gives_wanted(complete, is_close):
        return codec.encode_change([name, *complete])
    raise TypeError(
        f"the arguments of {name} would differ on each member: validators and __post_init__ must "
        "be deterministic for a value that is given; use default_factory for ids and times. "
        "A custom codec must be able to encode the defaults"
    )


class _Trial:
    """A trial of the forms of one call. Each form is ``[arguments, named arguments]``."""

    def __init__(self, name: str, method: Method, codec: Codec, bound: Arguments) -> None:
        self._name = name
        self._method = method
        self._codec = codec
        self.wanted: Arguments = ((None, *bound[0][1:]), bound[1])
        """The arguments that the caller's own data has given."""

    def arrived(self, form: list[object]) -> Arguments:
        """Return the arguments that a member would get from a logged form."""
        data = self._codec.encode_change([self._name, *form])
        _, args, named = self._codec.decode_change(data)
        positional, by_name = self._method.bind(None, args, named)
        return tuple(positional), by_name

    def gives_wanted(self, form: list[object], is_equal: Comparison) -> bool:
        """Return whether a form is valid, and gives the wanted arguments."""
        with suppress(Exception):  # validators may raise anything
            return not has_option(self.wanted) and is_equal(self.arrived(form), self.wanted)
        return False


def _change_between(sent: Any, received: Any, constants: dict[str, list[object]]) -> _Change:
    """Compare plain data with the encoding of the arguments that it has become.

    An added key is no change if its value is among that key's ``constants``.
    """
    if sent == received:
        return _Change.NONE
    if isinstance(sent, dict) and isinstance(received, dict):
        for key, value in received.items():
            if key not in sent and value not in constants.get(key, ()):
                return _Change.FIELDS
        pairs = [(value, received.get(key)) for key, value in sent.items()]
    elif type(sent) is type(received) is list and len(sent) == len(received):
        pairs = list(zip(sent, received, strict=True))
    else:
        has_parts = isinstance(sent, dict | list | tuple) or isinstance(received, dict | list)
        return _Change.FIELDS if has_parts else _Change.GIVEN_VALUES
    changes = [_change_between(one, other, constants) for one, other in pairs if one != other]
    return max(changes, default=_Change.NONE)


@lru_cache(maxsize=1024)
def _constants_of(method: Method) -> dict[str, list[object]]:
    """Return the plain defaults of each key that has a constant default in all record types."""
    found: dict[str, list[object]] = {}
    varying = set()
    for kind in types_in(*method.annotations.values()):
        described = kind.model_fields.values() if is_model(kind) else ()
        if isinstance(kind, TypeVar) or any(each.exclude for each in described):
            return {}  # some fields are unknown here, or missing from the encoded arguments
        for field in record_fields(kind) or ():
            if field.is_required:
                continue
            may_be_computed = any(
                each in TIMES_AND_IDS and not (each in SIMPLE and is_model(kind))
                for each in types_in(field.annotation)
            )
            declared = constant_of(field)
            if not declared or (may_be_computed and _decode(declared)):
                varying.add(field.key)
            else:
                found.setdefault(field.key, []).append(_decode(declared))
    return {key: values for key, values in found.items() if key not in varying}


@lru_cache(maxsize=1024)
def _takes_inherited_defaults(method: Method) -> bool:
    """Return whether a plain default that is a time or an id can be missing from encoded arguments.

    A decoded dataclass reads a plain default from its class, and msgspec then omits that field.
    """
    for kind in filter(is_dataclass, types_in(*method.annotations.values())):
        for field in record_fields(kind) or ():
            default = getattr(kind, field.name, None)
            if type(default) in TIMES_AND_IDS and default:
                return True
    return False


class _Filler(Adapter):
    """An adapter that only adds fields. Validators therefore still see the caller's own values.

    Arguments:
        is_as_sent: Whether it is known that no hook changes a record of this call.
    """

    def __init__(self, *, is_as_sent: bool = False) -> None:
        super().__init__(Writer(None, {}))
        self.has_filled_nested = False
        """Whether fields were added to a record inside another record."""
        self._is_as_sent = is_as_sent
        self._constants: dict[tuple[object, ...], Data] = {}
        """By record type and given keys, the values to add if they are the same for all records."""
        self._varying: dict[tuple[Record, str], bool] = {}
        """For each field that was checked, whether its factory varies."""

    def drops(self, record: Record, key: Any, value: Any) -> bool:
        """Keep every given field, even one that the record does not declare."""
        return False

    def adapt_record(self, data: Data, records: list[Record], slot: Slot) -> Any:
        """Return a record's data with the omitted values that members might compute differently.

        It builds the record once to learn those values. If passing them all would change the
        record, it adds only those from a clock or chance, and those that arrive unchanged.
        """
        adapted = super().adapt_record(data, records, slot)
        self.has_filled_nested |= adapted != data
        data = dict(adapted)
        record = records[0]
        if record.fields.keys() <= data.keys():
            return data
        shape = (record, *data)
        if shape in self._constants:
            return data | self._constants[shape]
        try:
            made = _build(record, data)
        except Exception:
            return data  # it may be valid only within its parent
        values = _omitted_values(record, data, made)
        if not values or not _changed_keys(record, data | values, made, is_same):
            if self._has_only_constants(record, data, made):
                self._constants[shape] = values
            return data | values
        self._add_varying(record, data, [record.fields[key] for key in values])
        has_varying_hook = varies(partial(_build, record, data), record.kind)
        return _with_unchanged_values(record, data, is_close if has_varying_hook else is_same)

    def _add_varying(self, record: Record, data: Data, fields: list[Field]) -> None:
        """Add to ``data`` a result of each factory that uses a clock or chance."""
        for field in fields:
            if not field.factory:
                continue
            factory = _factory_of(record, data, field)
            if (record, field.key) not in self._varying:
                self._varying[record, field.key] = varies(factory, (record.kind, field.key))
            if self._varying[record, field.key]:
                data[field.key] = self._checked_factory_result(record, data, field, factory())

    def _has_only_constants(self, record: Record, data: Data, made: object) -> bool:
        """Return whether the omitted fields hold their declared values, whatever is given."""
        if not self._is_as_sent and has_hook(record.kind):
            return False
        held = attributes(made)
        with suppress(*CODEC_ERRORS):  # not encodable
            return all(
                constant_of(field) == encode_value(held[field.name])
                for key, field in record.fields.items()
                if key not in data
            )
        return False

    def _checked_factory_result(
        self, record: Record, data: Data, field: Field, value: object
    ) -> object:
        """Return the result of a factory as plain data, which its record may then change once.

        Raises:
            TypeError: the record refuses that result, or the records inside it would change.
        """
        plain = _to_log(field, value)
        try:
            arrived = attributes(_build(record, data | {field.key: plain}))[field.name]
            for each in differences(value, arrived):
                if each.is_in_record or each.is_other_class:
                    raise TypeError(each.describe(field.name))
        except CODEC_ERRORS as error:
            if field.factory is field.annotation:
                return self.adapt({}, field.annotation)  # the same record, with fewer fields
            raise TypeError(
                f"the default of {record.name}.{field.name} would differ on each member, and "
                f"cannot be logged: {error}"
            ) from None
        return plain


def _with_unchanged_values(record: Record, data: Data, is_equal: Comparison) -> Data:
    """Add the values that a record accepts unchanged, and leave it to derive the others."""
    made = _build(record, data)

    def changed(added: Data) -> list[str]:
        return _changed_keys(record, data | added, made, is_equal)

    values = {}
    for key, final in _omitted_values(record, data, made).items():
        for value in _candidates(record.fields[key], final):
            if key not in changed({key: value}):
                values[key] = value
                break
    # A hook may skip a step once a field is given, as in ``if self.fee is None: self.price -= 1``.
    for key in changed(values):
        field = record.fields[key]
        with suppress(*CODEC_ERRORS):
            values[field.key] = _to_log(field, attributes(made)[field.name])
    return data if changed(values) else data | values


def _factory_of(record: Record, data: Data, field: Field) -> Callable[[], object]:
    """Return a field's factory, with the other fields if it is a model's that takes them."""
    described = record.kind.model_fields[field.name] if is_model(record.kind) else None
    takes_data = described and described.default_factory_takes_validated_data
    factory: Callable[..., object] = field.factory
    return partial(factory, vars(_build(record, data))) if takes_data else factory


def _candidates(field: Field, final: object) -> Iterator[object]:
    """Yield the final value of an omitted field, and then its value before the record's hooks."""
    yield final
    if field.factory and not field.full_default:
        with suppress(Exception):  # it may need arguments
            yield _to_log(field, field.factory())
    if field.factory is field.annotation:
        yield _Filler().adapt({}, field.annotation)


def _omitted_values(record: Record, data: Data, made: object) -> Data:
    """Return the values of the omitted fields that another member might compute differently."""
    values = {}
    held = attributes(made)
    for key, field in record.fields.items():
        if key not in data:
            with suppress(*CODEC_ERRORS):  # not encodable
                if must_log(record.kind, field, held[field.name]):
                    values[key] = _to_log(field, held[field.name])
    return values


def _changed_keys(record: Record, data: Data, made: object, is_equal: Comparison) -> list[str]:
    """Return the keys in which the record of ``data`` differs from ``made``; all if invalid."""
    with suppress(Exception):  # validators may raise anything
        before = attributes(made)
        after = attributes(_build(record, data))
        names = {name for name in before | after if not is_equal(before.get(name), after.get(name))}
        keys = [key for key, field in record.fields.items() if field.name in names]
        if len(keys) == len(names) or is_equal is is_close:  # other attributes cannot be logged
            return keys
    return list(record.fields)


def _to_log(field: Field, value: object) -> object:
    """Return a field's value as the plain data that is added to the logged call."""
    if type(value) is datetime and value.utcoffset() and datetime in types_in(field.annotation):
        return value.isoformat()  # a timestamp would arrive in UTC, perhaps on another day
    return _decode(encode_value(value))


def _build(record: Record, data: Data) -> object:
    """Build a record from a copy of its data, as a member would from the log."""
    plain = as_array(record, data) if record.is_array else data
    return convert(_decode(encode(plain)), record.full_type)
