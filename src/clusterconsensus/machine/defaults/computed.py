"""Adds the omitted fields of a call's records, so that only one member computes their defaults.

For example, a client sends ``{"item": "tea"}`` for an ``Order`` whose ``id`` comes from ``uuid4``.
Each member would compute another id, so the member that receives the call writes ``{"item": "tea",
"id": ...}`` to the replicated log.

A function *varies* if its result can differ between members. ``is_strictly_equal`` compares types
and values, whereas ``is_loosely_equal`` also takes 1 for 1.0.

A record cannot tell an added value from one that the caller gave, and may convert, change or refuse
it. So a value is added only if the record stays exactly as it was without it. The exception is a
random value or one from a clock, which no member could compute again.

``logged`` attaches the values that stay omitted here, unless they are plain constants.

The defaults of a method's own parameters are logged in its ``Signature`` instead.
"""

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
from clusterconsensus.codec.kinds import SIMPLE
from clusterconsensus.codec.models import convert, encode
from clusterconsensus.codec.records import has_hook, is_model
from clusterconsensus.codec.round_trip import differences
from clusterconsensus.machine.defaults.recorded import (
    TIMES_AND_IDS,
    constant_of,
    must_log,
)
from clusterconsensus.machine.defaults.sameness import (
    attribute_values,
    deviates,
    encode_value,
    has_option,
    is_loosely_equal,
    is_strictly_equal,
    varies,
)
from clusterconsensus.machine.fields import Field, record_fields, types_in
from clusterconsensus.machine.methods.large_calls import LARGE_CALL_BYTES, is_kept_by_conversion
from clusterconsensus.machine.methods.method import CODEC_ERRORS, Arguments, Method
from clusterconsensus.machine.methods.spelling import check_spelling
from clusterconsensus.machine.snapshots.array_layout import as_array
from clusterconsensus.machine.snapshots.evolution import Adapter
from clusterconsensus.machine.snapshots.slots import Record, Slot
from clusterconsensus.machine.snapshots.writer import WriterSchema
from clusterconsensus.state import Codec

_decode = msgspec.msgpack.Decoder().decode

Data = dict[Any, Any]
"""The plain data of a record."""
type Comparison = Callable[[object, object], bool]


class _Change(IntEnum):
    """The effect of the conversion on plain data, apart from adding constants."""

    NONE = 0
    GIVEN_VALUES = 1
    """Only scalars that the caller gave have changed, as when a validator strips a string."""
    FIELDS = 2
    """Fields were added or the structure has changed, so a default may have been computed."""


def with_defaults(method: Method, codec: Codec, data: bytes, bound: Arguments) -> bytes:
    """Return the encoded call to log, so that every member gets the same arguments.

    Each member converts a logged call's arguments to their annotated types, which computes the
    defaults of omitted fields. ``data`` is the call as it was sent. ``bound`` is the result of this
    member's conversion: the positional arguments, beginning with ``self``, and the named ones.

    The result is one of three forms of the call:

    1. *As sent*, if the conversion has computed nothing that needs to be logged.
    2. *Filled*: the caller's own data, plus the values of omitted fields, such as a random id.
    3. *Complete*: the encoding of ``bound``. This is the last resort, because validators then run
       again on their own results.

    Raises:
        TypeError, msgspec.ValidationError: no form gives every member the same arguments, or a
            field is omitted only because its key is misspelt.
    """
    is_large = len(data) > LARGE_CALL_BYTES and type(codec) is MsgpackCodec
    if (
        is_large
        and not _takes_inherited_defaults(method)
        and is_kept_by_conversion(data, method, bound)
    ):
        return data
    # Find out what the conversion has done to the data. Decode the call again for that, because
    # validators may have modified the data that ``bound`` came from.
    name, args, named = codec.decode_change(data)
    complete_form = []  # stays empty if the converted arguments cannot be encoded
    # Unless a comparison shows otherwise, assume that the conversion has computed fields.
    conversion_effect = _Change.FIELDS
    has_kept_all_keys = False
    bound_args, bound_named = bound
    with suppress(*CODEC_ERRORS):  # the arguments may hold objects that only validators understand
        complete_form = _decode(encode([bound_args[1:], bound_named]))
        complete_args, complete_named = complete_form
        sent = [*args, *named.values()]
        received = [*complete_args, *complete_named.values()]
        conversion_effect = _change_between(sent, received, _constant_defaults_by_key(method))
        has_kept_all_keys = sent == received
    if not has_kept_all_keys:
        check_spelling(method, args, named, bound)
    is_unchanged = conversion_effect is _Change.NONE
    # A default that a dataclass inherits from its class does not show in the comparison.
    may_have_computed_fields = conversion_effect is _Change.FIELDS or _takes_inherited_defaults(
        method
    )
    if is_unchanged and not may_have_computed_fields:
        return data

    # Try the filled form.
    filler = _Filler(is_as_sent=is_unchanged)
    fill = partial(method.adapt_arguments, filler, args, named)
    filled_form = fill() if may_have_computed_fields else [args, named]
    if is_unchanged and filled_form == [args, named]:
        return data  # there was nothing to add

    # A dry run must show that the filled form gives the same arguments as the call that was sent.
    trial = _Trial(name, method, codec, bound)
    convert_as_sent = partial(trial.arguments_from, [args, named])
    # ``deviates`` needs several samples to tell the effects of filling from random differences.
    # This series is lazy and endless: each further item fills the call again.
    filled_samples = map(trial.arguments_from, chain([filled_form], iter(fill, None)))
    # The filler has already checked each record alone. That is enough, unless an enclosing record
    # or a custom codec can still change the filled data.
    is_checked_by_filler = not filler.has_filled_nested and type(codec) is MsgpackCodec
    filling_keeps_arguments = is_checked_by_filler or not deviates(
        filled_samples, trial.original_arguments, convert_as_sent, method
    )
    if filling_keeps_arguments:
        # Convert the filled form twice, as two members would. They must get the same arguments.
        first = trial.arguments_from(filled_form)
        second = trial.arguments_from(filled_form)
        cannot_compare = not complete_form  # the arguments have no encoding
        if cannot_compare or encode(first) == encode(second) or is_loosely_equal(first, second):
            return codec.encode_change([name, *filled_form])
    else:
        # The filled form alters the arguments. If the complete form does too, the call as it was
        # sent is still right, provided that converting it always gives the same result.
        is_deterministic_as_sent = not varies(convert_as_sent, subject=method)
        if is_deterministic_as_sent and not trial.reproduces(complete_form, is_strictly_equal):
            return data

    # Try the complete form. It also covers a record that a validator builds from, say, a text.
    if trial.reproduces(complete_form, is_loosely_equal):
        return codec.encode_change([name, *complete_form])
    raise TypeError(
        f"the arguments of {name} would differ on each member: validators and __post_init__ must "
        "be deterministic for a value that is given; use default_factory for ids and times. "
        "A custom codec must be able to encode the defaults"
    )


class _Trial:
    """A dry run that shows which arguments members would get from a logged form of one call.

    A *form* is ``[positional arguments, named arguments]`` as plain data.
    """

    def __init__(self, name: str, method: Method, codec: Codec, bound: Arguments) -> None:
        self._name = name
        self._method = method
        self._codec = codec
        bound_args, bound_named = bound
        self.original_arguments: Arguments = ((None, *bound_args[1:]), bound_named)
        """The converted arguments of the call as it was sent, with None in place of ``self``."""

    def arguments_from(self, form: list[object]) -> Arguments:
        """Return the arguments that a member would get from a logged form."""
        data = self._codec.encode_change([self._name, *form])
        _, args, named = self._codec.decode_change(data)
        positional, by_name = self._method.bind(None, args, named)
        return tuple(positional), by_name

    def reproduces(self, form: list[object], is_equal: Comparison) -> bool:
        """Return whether logging the call as ``form`` would give members the original arguments.

        ``form`` is ``[positional arguments, named arguments]`` as plain data, and may be invalid.
        The result is always False if the original arguments hold a deque's ``maxlen`` or a
        defaultdict's factory (an *option*), because plain data loses those.
        """
        with suppress(Exception):  # validators may raise anything
            return not has_option(self.original_arguments) and is_equal(
                self.arguments_from(form), self.original_arguments
            )
        return False


def _change_between(sent: Any, received: Any, constants: dict[str, list[object]]) -> _Change:
    """Classify how the conversion to typed arguments has changed the plain data that was sent.

    ``received`` is the converted value as plain data again. The result is ``FIELDS`` if a key was
    added or the structure differs, ``GIVEN_VALUES`` if only scalars differ, and otherwise ``NONE``.
    An added key is no change if its value is among that key's ``constants``, the defaults that all
    members share.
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
    return max(changes, default=_Change.NONE)  # the greatest change of any part


@lru_cache(maxsize=1024)
def _constant_defaults_by_key(method: Method) -> dict[str, list[object]]:
    """Return the defaults in a method's records that are the same on all members, by field key.

    A call that omits only such fields can be logged as it was sent. ``count: int = 1`` gives
    ``{"count": [1]}``, with one item for each record type that has such a default. A key is left
    out if its default may differ between members in any record type.
    """
    constants: dict[str, list[object]] = {}
    varying_keys = set()
    for kind in types_in(*method.annotations.values()):
        model_fields = kind.model_fields.values() if is_model(kind) else ()
        if isinstance(kind, TypeVar) or any(each.exclude for each in model_fields):
            # A type variable hides its fields, and pydantic does not encode an excluded field.
            # Their defaults cannot be checked, so no default of this method counts as constant.
            return {}
        for field in record_fields(kind) or ():
            if field.is_required:
                continue
            if _is_same_on_all_members(kind, field):
                constants.setdefault(field.key, []).append(_decode(constant_of(field)))
            else:
                varying_keys.add(field.key)
    return {key: values for key, values in constants.items() if key not in varying_keys}


def _is_same_on_all_members(kind: type, field: Field) -> bool:
    """Return whether the default of a field of the record type ``kind`` is a true constant.

    ``started: float = time()`` only looks like one, because each process computes it at import.
    """
    encoded_default = constant_of(field)
    if not encoded_default:
        return False  # it is not declared as a constant
    # Judge by the field's type: a float, bytes, a UUID or a date may be a time or an id. But trust
    # a float or bytes (the ``SIMPLE`` ones) in a pydantic model. Logging it with the call would
    # mark the field as set, which breaks partial updates.
    may_be_time_or_id = any(
        each in TIMES_AND_IDS and not (each in SIMPLE and is_model(kind))
        for each in types_in(field.annotation)
    )
    # Even in such a field, an empty value like 0.0 or None is not a computed time or id.
    return not may_be_time_or_id or not _decode(encoded_default)


@lru_cache(maxsize=1024)
def _takes_inherited_defaults(method: Method) -> bool:
    """Return whether a method takes a dataclass with a default like ``started: float = time()``.

    Such a default differs between processes, so it must be logged. But the encoded arguments do not
    reveal it: a decoded dataclass inherits the value from its class, and msgspec then omits that
    field.
    """
    for kind in filter(is_dataclass, types_in(*method.annotations.values())):
        for field in record_fields(kind) or ():
            default = getattr(kind, field.name, None)
            if type(default) in TIMES_AND_IDS and default:
                return True
    return False


class _Filler(Adapter):
    """A walk through the plain data of one call that adds omitted fields to each record.

    It never replaces a given value, so validators still see the caller's own values.

    Arguments:
        is_as_sent: Whether it is known that no hook changes a record of this call.
    """

    def __init__(self, *, is_as_sent: bool = False) -> None:
        """Prepare to add the values of omitted fields to the records of one call.

        ``is_as_sent`` means that the records were already built once from the data that was sent,
        and that no validator or ``__post_init__`` changed them.
        """
        # The base class adapts data that another version of the application wrote. Only its walk
        # through the records is needed here, so the schema of that version is empty.
        super().__init__(WriterSchema(fields=None, current={}))
        self.has_filled_nested = False
        """Whether fields were added to a record inside another record."""
        self._hooks_change_nothing = is_as_sent
        self._constants_by_type_and_keys: dict[tuple[object, ...], Data] = {}
        """By record type and given keys, the values to add if they are the same for all records."""
        self._factory_varies: dict[tuple[Record, str], bool] = {}
        """For each field that was checked, whether its factory varies."""

    def should_drop(self, record: Record, key: Any, value: Any) -> bool:
        """Keep every given field, even one that the record does not declare."""
        return False

    def adapt_record(self, data: Data, records: list[Record], slot: Slot) -> Any:
        """Return a record's data plus the defaults that members might compute differently.

        Such a default, like a random id, is logged with the call. The record is built once to learn
        the values of its omitted fields. They are all added if the record stays the same when they
        are passed explicitly, and otherwise only some.

        ``records`` are the record types that fit the data, of which the first is used.
        """
        adapted = super().adapt_record(data, records, slot)  # fills the nested records
        self.has_filled_nested |= adapted != data
        data = dict(adapted)
        record = records[0]
        if record.fields.keys() <= data.keys():
            return data  # no field is omitted
        # Records of one type that give the same keys can share their constant defaults.
        type_and_keys = (record, *data)
        if type_and_keys in self._constants_by_type_and_keys:
            return data | self._constants_by_type_and_keys[type_and_keys]
        try:
            built = _build(record, data)
        except Exception:
            return data  # it may be valid only within its parent
        omitted_values = _omitted_values(record, data, built)
        # They can all be added if passing them explicitly changes no field of the built record.
        can_add_all = not omitted_values or not _changed_keys(
            record, data | omitted_values, built, is_strictly_equal
        )
        if can_add_all:
            if self._has_only_constants(record, data, built):
                self._constants_by_type_and_keys[type_and_keys] = omitted_values
            return data | omitted_values
        return self._fill_partly(record, data, [record.fields[key] for key in omitted_values])

    def _fill_partly(self, record: Record, data: Data, omitted: list[Field]) -> Data:
        """Return ``data`` plus some defaults, for a record that would change if it got them all.

        The results of factories that use a clock or random numbers are always added, because no
        other member could compute them. Any other default is added only if that changes nothing.
        """
        self._add_varying(record, data, omitted)
        # If the record's own code uses a clock or random numbers, compare it leniently.
        has_varying_hook = varies(partial(_build, record, data), subject=record.kind)
        return _with_unchanged_values(
            record, data, is_loosely_equal if has_varying_hook else is_strictly_equal
        )

    def _add_varying(self, record: Record, data: Data, fields: list[Field]) -> None:
        """Add to ``data``, in place, a value for each of ``fields`` whose default factory varies.

        Such a factory uses a clock or random numbers, so each member would get another result.
        """
        for field in fields:
            if not field.factory:
                continue
            factory = _factory_of(record, data, field)
            if (record, field.key) not in self._factory_varies:
                self._factory_varies[record, field.key] = varies(
                    factory, subject=(record.kind, field.key)
                )
            if self._factory_varies[record, field.key]:
                data[field.key] = self._checked_factory_result(record, data, field, factory())

    def _has_only_constants(self, record: Record, data: Data, built: object) -> bool:
        """Return whether the omitted fields of ``built`` all hold their declared constants.

        ``built`` is the record that was built from ``data``. If the result is True, the values to
        add can be reused for other records that omit the same fields. That is unsafe if a hook (a
        validator or ``__post_init__``) may derive them from the given values.
        """
        hook_may_derive_values = not self._hooks_change_nothing and has_hook(record.kind)
        if hook_may_derive_values:
            return False
        held = attribute_values(built)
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
        """Return ``value``, the result of a field's factory, as plain data for the log.

        The value is first tried out, by building the record from ``data`` with it. The record's own
        hooks (validators or ``__post_init__``) may still change it on each member. But records
        inside the value have already run their hooks, so they must stay the same when each member
        builds them again.

        Raises:
            TypeError: the record refuses that result, or the records inside it would change.
        """
        plain = _plain_value(field, value)
        try:
            rebuilt_value = attribute_values(_build(record, data | {field.key: plain}))[field.name]
            for difference in differences(value, rebuilt_value):
                # Other differences are the work of the record's own hooks, which is allowed.
                if difference.is_in_record or difference.is_other_class:
                    raise TypeError(difference.describe(field.name))
        except CODEC_ERRORS as error:
            if field.factory is field.annotation:
                # With ``address: Address = field(default_factory=Address)``, empty data builds the
                # same default. Log that instead, filled like any other record.
                return self.adapt({}, field.annotation)
            raise TypeError(
                f"the default of {record.name}.{field.name} would differ on each member, and "
                f"cannot be logged: {error}"
            ) from None
        return plain


def _with_unchanged_values(record: Record, data: Data, is_equal: Comparison) -> Data:
    """Return ``data`` plus those defaults that can be passed without changing the built record.

    The aim is to log as many omitted values as possible. Each is tried alone, and then all
    together. If the record still differs, nothing is added. Members compute the fields that stay
    omitted themselves.
    """
    built = _build(record, data)

    def keys_changed_by(added: Data) -> list[str]:
        return _changed_keys(record, data | added, built, is_equal)

    values_to_add = {}
    for key, value_if_omitted in _omitted_values(record, data, built).items():
        # Find a value that, if given, leaves the field as it is when omitted. A hook may transform
        # a given value, so that need not be the field's own value.
        for value in _values_to_try(record.fields[key], value_if_omitted):
            if key not in keys_changed_by({key: value}):
                values_to_add[key] = value
                break
    # A hook may skip a step once a field is given, as in ``if self.fee is None: self.price -= 1``.
    # Compensate by also giving the final value of each field that this affects, here ``price``.
    for key in keys_changed_by(values_to_add):
        field = record.fields[key]
        with suppress(*CODEC_ERRORS):
            values_to_add[field.key] = _plain_value(field, attribute_values(built)[field.name])
    return data if keys_changed_by(values_to_add) else data | values_to_add


def _factory_of(record: Record, data: Data, field: Field) -> Callable[[], object]:
    """Return a field's default factory as a function without parameters.

    Pydantic lets a factory take the model's other values, so those are bound to it.
    """
    model_field = record.kind.model_fields[field.name] if is_model(record.kind) else None
    takes_data = model_field and model_field.default_factory_takes_validated_data
    factory: Callable[..., object] = field.factory
    return partial(factory, vars(_build(record, data))) if takes_data else factory


def _values_to_try(field: Field, final: object) -> Iterator[object]:
    """Yield plain values that, if given, may leave an omitted field with its ``final`` value.

    The first is ``final`` itself. A hook that doubles the field would double that again, so the
    next is the result of the factory, unless that is a known constant. If the factory is the
    field's own class, the last is the filled data of such a record without given fields.
    """
    yield final
    if field.factory and not field.full_default:
        with suppress(Exception):  # it may need arguments
            yield _plain_value(field, field.factory())
    if field.factory is field.annotation:
        yield _Filler().adapt({}, field.annotation)


def _omitted_values(record: Record, data: Data, built: object) -> Data:
    """Return the values of the omitted fields that another member might compute differently.

    ``built`` is the record that was built from ``data``. The result is plain data, by field key.
    """
    values = {}
    held = attribute_values(built)
    for key, field in record.fields.items():
        if key not in data:
            with suppress(*CODEC_ERRORS):  # not encodable
                if must_log(record.kind, field, held[field.name]):
                    values[key] = _plain_value(field, held[field.name])
    return values


def _changed_keys(record: Record, data: Data, built: object, is_equal: Comparison) -> list[str]:
    """Build a record from ``data``, and return the keys of the fields that differ from ``built``.

    This tests whether adding a default to a record's data is harmless. All keys count as changed if
    ``data`` is invalid. With the strict comparison, they also do if an attribute differs that is
    not a field, and so cannot be logged.
    """
    with suppress(Exception):  # validators may raise anything
        before = attribute_values(built)
        after = attribute_values(_build(record, data))
        changed_names = {
            name for name in before | after if not is_equal(before.get(name), after.get(name))
        }
        changed_keys = [key for key, field in record.fields.items() if field.name in changed_names]
        only_fields_differ = len(changed_keys) == len(changed_names)
        # The loose comparison is used for records whose own code reads a clock or random numbers.
        # Their other attributes may differ each time, whatever the data.
        ignores_other_attributes = is_equal is is_loosely_equal
        if only_fields_differ or ignores_other_attributes:
            return changed_keys
    return list(record.fields)


def _plain_value(field: Field, value: object) -> object:
    """Return a field's value as the plain data that is added to the logged call."""
    if type(value) is datetime and value.utcoffset() and datetime in types_in(field.annotation):
        return value.isoformat()  # a timestamp would arrive in UTC, perhaps on another day
    return _decode(encode_value(value))


def _build(record: Record, data: Data) -> object:
    """Build a record from a copy of its data, as a member would from the log."""
    plain = as_array(record, data) if record.is_array else data
    return convert(_decode(encode(plain)), record.full_type)
