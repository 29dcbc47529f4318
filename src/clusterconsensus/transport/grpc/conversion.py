"""Conversion between protocol messages and protocol buffers, derived from their types.

``members.proto`` uses the same message and field names as ``consensus.messages``, so the converters
are built by walking the types. A mismatch fails at import, not in a running cluster. Payloads
(entries, groups, snapshot chunks) pass through as ``bytes``.
"""

import re
from collections.abc import Callable
from typing import Any, get_args

import msgspec
from google.protobuf.descriptor import Descriptor

from clusterconsensus.consensus.messages import NO_BUILD, NOTHING_ACKNOWLEDGED, Message
from clusterconsensus.transport.envelope import Header
from clusterconsensus.transport.grpc import members_pb2 as pb

type Convert = Callable[[Any], Any]


class ConversionError(ValueError):
    """A protocol buffer does not hold a valid protocol message."""


def _unchanged(value: Any) -> Any:
    return value


class _Converter:
    """A two-way converter between a struct type and its protocol buffer."""

    def __init__(self, struct: type[msgspec.Struct], proto: Descriptor) -> None:
        info = msgspec.inspect.type_info(struct)
        assert isinstance(info, msgspec.inspect.StructType)
        names = [field.name for field in info.fields]
        if set(names) != set(proto.fields_by_name):
            raise TypeError(f"{struct.__name__} has other fields in members.proto: {names}")
        self._struct = struct
        self._fields: list[tuple[str, Convert, Convert]] = []
        self._defaults: list[tuple[int, str, Any]] = []
        """The fields with a nonzero default, which applies if they are absent."""
        self._omitted: list[tuple[str, Any]] = []
        """The submessages that are not sent while they consist of zeros."""
        for index, field in enumerate(info.fields):
            inner = proto.fields_by_name[field.name].message_type
            self._fields.append((field.name, *_conversions(field.type, inner)))
            if inner is None and field.default not in (msgspec.NODEFAULT, 0, "", b"", ()):
                self._defaults.append((index, field.name, field.default))
            if field.default in (NO_BUILD, NOTHING_ACKNOWLEDGED):
                self._omitted.append((field.name, field.default))

    def to_proto(self, value: Any) -> dict[str, Any]:
        """Convert a struct to nested dicts, which is faster than building each submessage."""
        omitted = [name for name, default in self._omitted if getattr(value, name) == default]
        return {
            name: convert(getattr(value, name))
            for name, convert, _ in self._fields
            if name not in omitted
        }

    def from_proto(self, proto: Any) -> Any:
        """Convert a protocol buffer to the struct."""
        values = [convert(getattr(proto, name)) for name, _, convert in self._fields]
        for index, name, default in self._defaults:
            if not proto.HasField(name):
                values[index] = default
        return self._struct(*values)


def _conversions(kind: msgspec.inspect.Type, proto: Descriptor | None) -> tuple[Convert, Convert]:
    """Return the functions that convert a field of this type to and from a protocol buffer."""
    if isinstance(kind, msgspec.inspect.StructType):
        assert proto is not None
        converter = _Converter(kind.cls, proto)
        return converter.to_proto, converter.from_proto
    if isinstance(kind, msgspec.inspect.VarTupleType):
        to_proto, from_proto = _conversions(kind.item_type, proto)
        return (
            lambda values: [to_proto(value) for value in values],
            lambda values: tuple([from_proto(value) for value in values]),
        )
    if isinstance(kind, msgspec.inspect.UnionType):  # an outcome: bytes or None
        return (
            lambda value: {"value": value},
            lambda outcome: outcome.value if outcome.HasField("value") else None,
        )
    return _unchanged, kind.cls if isinstance(kind, msgspec.inspect.EnumType) else _unchanged


def _field_of(kind: type) -> str:
    """Return a message type's field name, such as ``probe_reply`` for ``ProbeReply``."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", kind.__name__).lower()


def _converter_of(kind: type[msgspec.Struct]) -> _Converter:
    proto = getattr(pb, kind.__name__, None)
    if proto is None:
        raise TypeError(f"members.proto has no message {kind.__name__}")
    return _Converter(kind, proto.DESCRIPTOR)


_HEADER = _converter_of(Header)
_BY_KIND = {kind: (_field_of(kind), _converter_of(kind)) for kind in get_args(Message)}
_BY_FIELD = dict(_BY_KIND.values())


def header_to_proto(header: Header) -> pb.Header:
    """Convert a header to a protocol buffer."""
    return pb.Header(**_HEADER.to_proto(header))


def header_from_proto(proto: pb.Header) -> Header:
    """Convert a protocol buffer to a header."""
    header: Header = _HEADER.from_proto(proto)
    return header


def message_to_proto(message: Message) -> pb.Message:
    """Convert a protocol message to a protocol buffer.

    Raises:
        ValueError: a number is out of range.
    """
    field, converter = _BY_KIND[type(message)]
    return pb.Message(**{field: converter.to_proto(message)})


def message_from_proto(proto: pb.Message) -> Message:
    """Convert a protocol buffer to a protocol message.

    Raises:
        ConversionError: the message is missing, or unknown to this version.
    """
    field = proto.WhichOneof("kind")
    if field is None:
        raise ConversionError("the Letter holds no message that this version knows")
    try:
        message: Message = _BY_FIELD[field].from_proto(getattr(proto, field))
    except ValueError as error:
        raise ConversionError(f"{field}: {error}") from None
    return message
