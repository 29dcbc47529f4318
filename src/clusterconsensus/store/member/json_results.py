"""Encodes a store's results incrementally as JSON with named fields."""

from collections.abc import Iterator
from itertools import starmap

import msgspec
from msgspec.structs import asdict, astuple

from clusterconsensus.store.model.operations import KeyValue
from clusterconsensus.store.wire import entry_bytes, slices

_NamedKeyValue = msgspec.defstruct("_NamedKeyValue", KeyValue.__struct_fields__, gc=False)
_encode = msgspec.json.Encoder().encode
_NESTED = (msgspec.Struct, dict, list, tuple)


def encode_json(value: object) -> Iterator[bytes]:
    """Yield the JSON of a value in parts of bounded size. Structs become objects."""
    if isinstance(value, msgspec.Struct) and value.__struct_config__.array_like:
        value = asdict(value)
    if isinstance(value, dict) and any(isinstance(each, _NESTED) for each in value.values()):
        for index, (name, field) in enumerate(value.items()):
            yield b"%s%s:" % (b"," if index else b"{", _encode(name))
            yield from encode_json(field)
        yield b"}"
    elif isinstance(value, tuple) and value and type(value[0]) is KeyValue:
        # The entries of a range can be very many, so they are encoded a slice at a time.
        for index, part in enumerate(slices(value, entry_bytes)):
            yield b"," if index else b"["
            named = starmap(_NamedKeyValue, map(astuple, part))
            yield _encode(list(named))[1:-1]  # without the brackets
        yield b"]"
    elif isinstance(value, list | tuple) and value:
        for index, item in enumerate(value):
            yield b"," if index else b"["
            yield from encode_json(item)
        yield b"]"
    else:
        # A scalar, an empty sequence, or an object without nested values.
        yield _encode(value)
