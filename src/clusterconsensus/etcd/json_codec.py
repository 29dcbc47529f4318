"""Messages as JSON, in the form of etcd's gateway.

Like etcd, the decoder skips unknown field names and rejects invalid values. Protobuf's own decoder
cannot do both: when it skips unknown fields it also skips misspelt enum names, and it drops the
invalid characters of base64.
"""

import re
from base64 import b64decode
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from json import JSONDecoder
from typing import Any

import msgspec
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from clusterconsensus.etcd.errors import invalid

MAX_VALUES = 150_000
"""The most values in one request body, at any depth. Parsing them cannot be interrupted."""

MAX_DOCUMENTS = 10_000

MAX_DEPTH = 64

_skip_space = re.compile(r"[^ \t\r\n]").search
_is_integer = re.compile(r"-?[0-9]{1,20}").fullmatch
_STANDARD_BASE64 = bytes.maketrans(b"-_", b"+/")
_encode = msgspec.json.Encoder().encode


def encode(message: Message) -> bytes:
    """Encode a message with the field names of the schema, omitting default values."""
    return _encode(_fields(message))


def _fields(message: Message) -> dict[str, object]:
    fields = {}
    for field, value in message.ListFields():
        name, convert = _encoder(field)
        fields[name] = value if convert is None else convert(value)
    return fields


@cache
def _encoder(field: Any) -> tuple[str, Callable[[Any], object] | None]:
    """Return a field's name and its conversion. msgspec writes bytes as base64 by itself."""
    convert: Callable[[Any], object]
    if field.message_type is not None:
        convert = _fields
    elif field.enum_type is not None:
        convert = {value.number: value.name for value in field.enum_type.values}.get
    elif field.type in (FieldDescriptor.TYPE_INT64, FieldDescriptor.TYPE_UINT64):
        convert = str
    else:
        return field.name, list if field.is_repeated else None
    return field.name, (lambda values: list(map(convert, values))) if field.is_repeated else convert


def decode(kind: type[Message], body: bytes, *, is_stream: bool = False) -> list[Message]:
    """Decode the documents of a request body. An empty body is one empty document.

    Raises:
        EtcdError: the body is invalid or exceeds a limit.
    """
    limit = MAX_DOCUMENTS if is_stream else 1
    decoded: list[Message] = []
    try:
        # Keys and values are base64, so they contain none of these characters.
        if len(body) > MAX_VALUES and sum(map(body.count, b"{[,")) > MAX_VALUES:
            raise ValueError(f"the body exceeds the limit of {MAX_VALUES} JSON values")
        text, offset = body.decode("utf-8-sig"), 0
        while start := _skip_space(text, offset):
            if len(decoded) == limit:
                raise ValueError(f"the number of documents exceeds the limit of {limit}")
            document, offset = _parse(text, start.start())
            decoded.append(kind(**_arguments(kind.DESCRIPTOR, document, 1)))
    except RecursionError:
        raise invalid(f"the body exceeds the limit of {MAX_DEPTH} levels of nesting") from None
    except ValueError as error:
        raise invalid(f"invalid {kind.DESCRIPTOR.name}: {error}") from None
    return decoded or [kind()]


_parse = JSONDecoder(object_pairs_hook=tuple).raw_decode
"""Returns objects as tuples of pairs, in which duplicate names remain visible."""


@cache
def _decoders(descriptor: Any) -> dict[str, tuple[Any, str]]:
    """Map both spellings of each field name to the field, and to its own name or its oneof's."""
    return {
        name: (field, (field.containing_oneof or field).name)
        for field in descriptor.fields
        for name in (field.name, field.json_name)
    }


def _arguments(descriptor: Any, document: object, depth: int) -> dict[str, object]:
    """Convert a JSON object into the arguments of a message class."""
    if not isinstance(document, tuple):
        raise ValueError("expected a JSON object")
    if depth > MAX_DEPTH:
        raise RecursionError
    fields = _decoders(descriptor)
    arguments: dict[str, object] = {}
    seen: dict[str, str] = {}
    for name, value in document:
        if value is None or name not in fields:
            continue
        field, slot = fields[name]
        if slot in seen:
            raise ValueError(f"{name} must not be given together with {seen[slot]}")
        seen[slot] = name
        try:
            if not field.is_repeated:
                arguments[field.name] = _value(field, value, depth)
            elif isinstance(value, list):
                arguments[field.name] = [_value(field, item, depth) for item in value]
            else:
                raise ValueError("expected a list")
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from None
    return arguments


def _value(field: Any, value: object, depth: int) -> object:
    kind = field.type
    if kind == FieldDescriptor.TYPE_BYTES:
        return _bytes(value)
    if kind == FieldDescriptor.TYPE_MESSAGE:
        return _arguments(field.message_type, value, depth + 1)
    if kind == FieldDescriptor.TYPE_ENUM:
        for choice in field.enum_type.values:
            if type(value) in (str, int) and str(value) in (choice.name, str(choice.number)):
                return choice.number
        raise ValueError(f"expected one of {', '.join(field.enum_type.values_by_name)}")
    if kind == FieldDescriptor.TYPE_BOOL:
        if not isinstance(value, bool):
            raise ValueError("expected true or false")
        return value
    if kind == FieldDescriptor.TYPE_STRING:
        if not isinstance(value, str):
            raise ValueError("expected a string")
        return value.encode()  # fails for a lone surrogate
    return _integer(value, -(2**63) if kind == FieldDescriptor.TYPE_INT64 else 0)


def _integer(value: object, lowest: int) -> int:
    is_exact = isinstance(value, float) and value.is_integer() and abs(value) < 2**53
    if isinstance(value, float | str) and (is_exact or _is_integer(str(value))):
        value = int(value)
    if type(value) is not int or not lowest <= value < lowest + 2**64:
        raise ValueError(f"expected an integer from {lowest} to {lowest + 2**64 - 1}")
    return value


def _bytes(value: object) -> bytes:
    """Decode base64 of either alphabet. Padding and line breaks are optional."""
    if isinstance(value, str):
        with suppress(ValueError):
            data = value.encode().translate(_STANDARD_BASE64, b"\r\n")
            if not data.endswith(b"="):
                data += b"=" * (-len(data) % 4)
            if len(data) % 4 == 0 and not data.endswith(b"==="):
                return b64decode(data, validate=True)
    raise ValueError("expected a string in base64")
