"""The format of an *attachment*: the values of a call's omitted fields and parameters.

A call is ``[method, arguments, named arguments]``. Inside the member that receives it, the
attachment is a fourth item of the encoded call, and counts towards its size. When the member sends
a group of calls, their attachments move to the map that is logged with the group (``signatures``).
"""

from collections.abc import Iterable
from hashlib import blake2b

import msgspec

from clusterconsensus.codec.kinds import MAPPINGS, SEQUENCES, SIMPLE
from clusterconsensus.machine.defaults.sameness import encode_value
from clusterconsensus.machine.defaults.saved_values import SavedValue
from clusterconsensus.machine.fields import record_fields

Step = str | int
Path = tuple[Step, ...]
"""The way to a record: the index or name of an argument, and then the steps of ``steps_into``."""

_THREE_ITEMS = b"\x93"
_FOUR_ITEMS = b"\x94"

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode
_split = msgspec.msgpack.Decoder(tuple[msgspec.Raw, msgspec.Raw, msgspec.Raw, bytes]).decode


class OmittedFields(msgspec.Struct, array_like=True, omit_defaults=True):
    """The values that some records of one type have got for their omitted fields."""

    record: str
    values: dict[str, SavedValue]
    paths: list[Path]
    is_in_data: bool = True
    """Whether the paths also lead through the plain data. A hook may build or reorder records."""


class Attachment(msgspec.Struct, array_like=True, omit_defaults=True):
    """The defaults of one call that are neither plain constants nor part of its data."""

    fields: list[OmittedFields]
    parameters: dict[str, SavedValue] = {}


decode_attachment = msgspec.msgpack.Decoder(Attachment).decode


def attach(call: bytes, attachment: Attachment) -> bytes:
    """Return an encoded call with its attachment.

    The first byte of a MessagePack array holds its length, so the call need not be decoded.
    """
    return _FOUR_ITEMS + call[1:] + _encode(_encode(attachment))


def detach(data: bytes) -> tuple[bytes, bytes]:
    """Undo ``attach``: return the encoded call, and its encoded attachment or b"" for none."""
    if not data.startswith(_FOUR_ITEMS):
        return data, b""
    name, args, named, attachment = _split(data)
    return b"".join((_THREE_ITEMS, name, args, named)), attachment


def call_key(change: object) -> bytes:
    """Return the key of a decoded call's attachment. Equal calls of a group share one."""
    return blake2b(_encode(change), digest_size=8).digest()


def steps_into(value: object) -> Iterable[tuple[Step, object]]:
    """Return the values directly inside an argument, each with the ``Path`` step that reaches it.

    The step to a field is its key, not its position, so a path stays valid if another version of
    the class adds or reorders fields. A dict's scalar values are skipped, as they hold no records.
    """
    fields = record_fields(type(value))
    if fields is not None:
        return [(field.key, value_of(value, field.name)) for field in fields]
    if isinstance(value, MAPPINGS):
        return [(_step_for(key), part) for key, part in value.items() if type(part) not in SIMPLE]
    return enumerate(value) if isinstance(value, SEQUENCES) else ()


def value_of(record: object, name: str) -> object:
    """Return the value of a record's field, or None if the record lacks it.

    ``__dict__`` comes first, because pydantic warns when ``getattr`` reads a deprecated field.
    """
    held = getattr(record, "__dict__", {})
    return held[name] if name in held else getattr(record, name, None)


def _step_for(key: object) -> Step:
    """Return a dict's key as a step of a ``Path``, which must be a str or an int."""
    try:
        plain = key if type(key) is str else _decode(encode_value(key))
    except TypeError, ValueError, OverflowError:
        plain = str(key)
    return plain if type(plain) is str or type(plain) is int else repr(plain)
