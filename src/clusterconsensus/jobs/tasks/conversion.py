"""Converts one value of a task to JSON and back, by its annotation."""

from __future__ import annotations

import contextlib
import json
import math
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Reversible
from types import GenericAlias
from typing import Any, get_args, get_origin

import msgspec
from msgspec.inspect import AnyType, CustomType, type_info

from clusterconsensus.codec.nesting import SETS, SIMPLE, parts_of
from clusterconsensus.codec.records import is_model, is_record, origin_of, values_of
from clusterconsensus.codec.round_trip import differences
from clusterconsensus.jobs.running_job import logger
from clusterconsensus.jobs.tasks.records import MAX_JSON_BYTES, checked_json
from clusterconsensus.store.recipes.json_values import JsonValues, decode_other

_PLAIN = SIMPLE | {list, dict}


class Conversion:
    """The conversion of a result or a progress.

    ``what`` names the value in messages, and ``kind`` is its annotation.
    """

    def __init__(self, what: str, kind: Any) -> None:
        self.what = what
        try:
            self._values = JsonValues(kind, "a reader")
        except TypeError as error:
            raise TypeError(f"the annotation of {what} is not supported: {error}") from None
        self._decode = msgspec.json.Decoder(kind, dec_hook=_decode_iterable).decode
        self._has_untyped_part = _has_untyped_part(kind)

    def dump(self, value: object, limit: int = MAX_JSON_BYTES) -> Any:
        """Return a value as ``convert`` does, unless it exceeds ``limit`` bytes.

        If the annotation leaves a type open, a value that JSON would change is accepted, in its
        changed form. For example, integer keys become text.
        """
        try:
            data = self.convert(value)
        except (TypeError, ValueError) as error:
            if not self._has_untyped_part:
                raise
            try:
                data = self.convert(_in_json_form(value))
            except RecursionError:
                raise error from None
        checked_json(self.what, data, limit)
        return data

    def convert(self, value: object) -> Any:
        """Return a value in the types of JSON, after checking that it can be read back."""
        try:
            return json.loads(self._encode(value).decode())
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"failed to store {self.what}: {error}") from None

    def _encode(self, value: object) -> bytes:
        return self._values.encode(value)

    def load(self, data: object) -> Any:
        """Return the value of what ``convert`` or ``dump`` has returned."""
        return self._decode(json.dumps(data))


class ArgumentConversion(Conversion):
    """The conversion of an argument. It warns once if the task receives another type.

    With ``is_plain``, it refuses a value that only an annotation could restore, such as a date.
    """

    def __init__(self, what: str, kind: Any, *, is_plain: bool) -> None:
        super().__init__(what, kind)
        self._is_plain = is_plain
        self._has_warned = False

    def _encode(self, value: object) -> bytes:
        """Return an argument as JSON, and log a warning the first time that this loses a type."""
        if self._is_plain:
            _check_plain(value)
        data = self._values.encode(value)
        if type(value) in SIMPLE or self._has_warned:
            return data
        lost = self._lost_types(value, data)
        if lost and not self._has_warned:  # another thread may have warned meanwhile
            self._has_warned = True
            logger.warning(
                "%(what)s loses the type %(all)s, so the task receives another value. To keep it, "
                "name it in the annotation, as in %(one)s, list[%(one)s] or dict[str, %(one)s]; "
                "for mixed values, use a dataclass or a TypedDict",
                {"what": self.what, "all": ", ".join(lost), "one": lost[0]},
            )
        return data

    def _lost_types(self, value: object, data: bytes) -> list[str]:
        """Return the names of the types within a value that decoding its JSON does not restore."""
        sent = Counter(each for each in _types_in(value) if each not in _PLAIN)
        if not sent:
            return []
        arrived = Counter(_types_in(self._decode(data)))
        lost = sent - arrived
        if self._has_untyped_part:
            return [each.__name__ for each in lost]
        # The annotation specifies every type, so two changes are intended: a container becomes the
        # annotated container, and a scalar of a subclass becomes its annotated base class.
        bases = [each for each in arrived if not is_record(each)]
        converted_on_purpose = (tuple, bytearray, memoryview, *SETS, *bases)
        return [each.__name__ for each in lost if not issubclass(each, converted_on_purpose)]


def _refuse_unannotated(value: object) -> None:
    raise TypeError(f"it has a {type(value).__name__}, so annotate the parameter with its type")


_check_plain = json.JSONEncoder(default=_refuse_unannotated).encode
"""Raises ``TypeError`` if a value has a part that the ``json`` module cannot encode."""


def _types_in(value: object) -> Iterator[type]:
    """Yield the type of a value, and that of each of its parts."""
    parts = [value]
    for part in parts:  # also visits those that it appends
        kind = type(part)
        yield kind if kind in _PLAIN else origin_of(kind)
        if kind in SIMPLE:
            continue
        if is_model(kind):
            parts += values_of(part).values()
        else:
            parts += parts_of(part) or ()


def _has_untyped_part(kind: Any) -> bool:
    """Return whether an annotation leaves the type of some part open, as ``dict`` does."""
    try:
        parts: list[Any] = [type_info(kind)]
    except TypeError:  # msgspec 0.19 decodes ``Literal["a", None]``, but cannot describe it
        return True
    seen: set[int] = set()  # a record can contain itself
    for part in parts:
        if isinstance(part, AnyType) or (isinstance(part, CustomType) and part.cls is object):
            return True
        if id(part) not in seen:
            seen.add(id(part))
            parts += parts_of(part) or ()
    return False


def _decode_iterable(kind: Any, data: Any) -> Any:
    """Decode a type that msgspec does not support, as its ``dec_hook``.

    An ``Iterable[T]`` or a similar type is decoded as ``list[T]``, unless that fails or loses data.
    """
    if get_origin(kind) in (Iterable, Reversible, Container) and get_args(kind):
        with contextlib.suppress(TypeError, msgspec.DecodeError):
            decoder = msgspec.json.Decoder(
                GenericAlias(list, get_args(kind)), dec_hook=_decode_iterable
            )
            items = decoder.decode(msgspec.json.encode(data))
            loses_data = any(differences(data, items, is_json=True))
            return data if loses_data else items
    return decode_other(kind, data)


def _in_json_form(value: object) -> object:
    """Return a value whose keys are text, and which has None for NaN and infinity."""
    kind = type(value)
    if is_record(kind) and not is_model(kind):
        value = values_of(value)
    if isinstance(value, dict):
        return {_key_text(key): _in_json_form(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return [_in_json_form(part) for part in value]
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else None
    return value


def _key_text(key: object) -> object:
    """Return a dict key that is None or a number as its JSON text, and any other key unchanged."""
    return json.dumps(key) if key is None or isinstance(key, int | float) else key
