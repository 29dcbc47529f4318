"""Decodes *mismatches*: values that contradict their annotations.

Python lets a method store None in a ``str``, or a ``float`` in an ``int``. The call has been
acknowledged by then, so a snapshot must keep the value. It is decoded as plain data, and the
containers and records around it are built without validation. A snapshot counts its mismatches,
because a later version of the class with another annotation would find more, and must be refused.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, get_args, is_typeddict

import msgspec

from clusterconsensus.codec.annotations import alternatives, class_of, field_types, has_fields
from clusterconsensus.codec.containers import collection, plain_annotation
from clusterconsensus.codec.kinds import ABSTRACT, COLLECTIONS, CONTAINERS, Shape
from clusterconsensus.codec.models import convert, decode_as, encode
from clusterconsensus.codec.records import force_setattr, is_model, is_named_tuple, is_root_model
from clusterconsensus.machine.fields import default_value, record_fields
from clusterconsensus.machine.snapshots.slots import Record, without_qualifier

REJECTIONS = (
    msgspec.ValidationError,
    ValueError,
    TypeError,
    AttributeError,
    ArithmeticError,
    LookupError,
    AssertionError,
)
"""The errors of a decoder, a hook or a validator for a mismatch. A lack of memory is not one."""


class TolerantDecoder:
    """The conversion of one attribute's plain data, which keeps and counts the mismatches.

    Arguments:
        allowed: How many mismatches of each type the attribute may have; None for any number.
    """

    def __init__(self, allowed: Mapping[str, int] | None) -> None:
        self.counts: Counter[str] = Counter()
        """The number of mismatches so far, by the name of their type."""
        self._allowed = allowed
        self._strict: Callable[[Any, Any], Any] = convert

    def convert(self, plain: Any, annotation: Any, *, has_records: bool) -> Any:
        """Convert plain data. With ``has_records``, it may also hold finished records.

        Raises:
            msgspec.ValidationError: the data has more mismatches than are allowed.
        """
        # ``convert`` accepts more than a decoder, so it is used only where a decoder cannot be.
        self._strict = convert if has_records else _reencoded
        return self._value(plain, annotation)

    def _value(self, plain: Any, annotation: Any) -> Any:
        try:
            return self._strict(plain, annotation)
        except REJECTIONS as error:
            counted = self.counts.total()
            try:
                value = self._from_parts(plain, annotation)
            except msgspec.ValidationError:
                raise error from error.__cause__  # this one has the whole path
            # After a ``TypeError``, only msgspec has failed to build the value in one piece.
            is_valid = isinstance(error, TypeError) and value is not plain
            if not is_valid and self.counts.total() == counted and not self._admit(plain):
                raise
            return value

    def _admit(self, plain: Any) -> bool:
        """Count a mismatch, and return whether it is allowed."""
        name = type(plain).__name__
        self.counts[name] += 1
        return self._allowed is None or self.counts[name] <= self._allowed.get(name, 0)

    def _from_parts(self, plain: Any, annotation: Any) -> Any:
        """Build the container or record that plain data stands for, or else return the data."""
        options = alternatives(annotation)
        records = [each for each in options if has_fields(class_of(each))]
        for option in records:
            data = _by_key(plain, record := Record(class_of(option), {}))
            if data is not None and (len(records) == 1 or not record.contradicts(data)):
                return self._record(data, option)
        for option in options:
            if (container := self._container(plain, option)) is not None:
                return container
        return plain

    def _container(self, plain: Any, annotation: Any) -> Any:
        """Build a container from plain data, or return None if they do not correspond."""
        cls = ABSTRACT.get(class_of(annotation), class_of(annotation))
        kind = CONTAINERS.get(cls)
        is_mapping = kind is not None and kind.shape is Shape.MAPPING
        if kind is None or not isinstance(plain, dict if is_mapping else list | tuple):
            return None
        types = get_args(plain_annotation(annotation)) or (Any, Any)
        items: Any
        if isinstance(plain, dict):
            keys = (_hashable(self._value(key, types[0])) for key in plain)
            items = zip(keys, (self._value(each, types[1]) for each in plain.values()), strict=True)
            items = dict(items)
        elif cls is tuple and get_args(annotation) and ... not in types:
            return (
                tuple(map(self._value, plain, types, strict=True))
                if len(plain) == len(types)
                else None
            )
        else:
            items = [self._value(each, types[0]) for each in plain]
        if kind.shape is Shape.SET:
            items = map(_hashable, items)
        return collection(annotation, items) if cls in COLLECTIONS else cls(items)

    def _record(self, data: dict[Any, Any], annotation: Any) -> Any:
        """Build a record, a named tuple or a ``TypedDict`` from its plain fields by key."""
        cls = class_of(annotation)
        # This counts even beside other mismatches, since a large value is loaded without its parts.
        lacks_keys = is_typeddict(cls) and not cls.__required_keys__ <= data.keys()
        if lacks_keys and not self._admit(data):
            raise msgspec.ValidationError(f"a {cls.__name__} lacks a required key")
        types = field_types(annotation)
        names = {field.key: field.name for field in record_fields(cls) or ()}
        values = {
            names[key]: self._field(part, cls, names[key], types[names[key]])
            for key, part in data.items()
            if key in names
        }
        if is_model(cls):
            extras = {key: part for key, part in data.items() if key not in names}
            return cls.model_construct(**values, **extras)
        if issubclass(cls, dict | tuple | msgspec.Struct):
            return cls(**values)
        record = object.__new__(cls)
        for field in record_fields(cls) or ():
            value = values[field.name] if field.name in values else default_value(cls, field)
            force_setattr(record, field.name, value)
        for hook in ("__post_init__", "__attrs_post_init__"):
            with suppress(*REJECTIONS):  # it may set further attributes, or reject the mismatch
                getattr(record, hook)()
        return record

    def _field(self, plain: Any, cls: type, name: str, annotation: Any) -> Any:
        if is_model(cls):
            with suppress(*REJECTIONS):
                return _validator(cls, name)(plain, by_alias=False, by_name=True)
        return self._value(plain, without_qualifier(annotation))


def _reencoded(plain: Any, annotation: Any) -> Any:
    return decode_as(encode(plain), annotation)


def _by_key(plain: Any, record: Record) -> dict[Any, Any] | None:
    """Return the plain fields of a record, or None if the data cannot stand for one."""
    keys = [*record.tag, *record.fields]
    if is_root_model(record.kind):
        return {"root": plain}
    if record.is_array or is_named_tuple(record.kind):
        if not isinstance(plain, list | tuple) or len(plain) > len(keys):
            return None
        plain = dict(zip(keys, plain, strict=False))
    if not isinstance(plain, dict):
        return None
    is_complete = all(key in plain or each.has_default for key, each in record.fields.items())
    return plain if is_complete or is_typeddict(record.kind) else None


def _hashable(value: Any) -> Any:
    """Turn the lists in an untyped key into tuples, as a decoder does."""
    return tuple(map(_hashable, value)) if type(value) is list else value


@lru_cache(maxsize=1024)
def _validator(model: Any, name: str) -> Callable[..., Any]:
    """Return the conversion of a model's field, whose type msgspec may not know."""
    from pydantic import TypeAdapter  # optional, but installed if there is a model

    return TypeAdapter(model.model_fields[name].annotation).validate_python
