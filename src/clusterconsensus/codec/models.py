"""Typed conversion by msgspec, extended to pydantic models.

pydantic is optional, and is imported here only after the application has imported it.
"""

from __future__ import annotations

import sys
from collections import deque
from typing import Any

import msgspec

from clusterconsensus.codec.canonical import canonical


def is_model(kind: object) -> bool:
    """Return whether ``kind`` is a pydantic model class."""
    base = getattr(sys.modules.get("pydantic.main"), "BaseModel", None)
    return base is not None and isinstance(kind, type) and base in kind.__mro__


def _require_model(value: Any) -> None:
    if not is_model(type(value)):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")


def _dump_field(value: Any) -> Any:
    """Convert a field value that msgspec does not support, such as a URL or a secret."""
    from pydantic_core import to_jsonable_python

    if hasattr(value, "get_secret_value"):
        return value.get_secret_value()  # pydantic would write asterisks
    return canonical(list(value)) if isinstance(value, deque) else to_jsonable_python(value)


def _dump(model: Any) -> msgspec.Raw:
    _require_model(model)
    fields = model.model_dump(by_alias=False, round_trip=True, warnings=False)
    return msgspec.Raw(msgspec.msgpack.encode(canonical(fields), enc_hook=_dump_field))


def _load(kind: Any, data: Any) -> Any:
    if not is_model(kind) or isinstance(data, kind):
        return data  # msgspec checks its type
    return kind.model_validate(data, strict=False, by_alias=False, by_name=True)


encode = msgspec.msgpack.Encoder(enc_hook=_dump).encode
"""Encode a value as MessagePack. A model becomes a map of its field names."""


def encode_canonical(value: Any) -> bytes:
    """Encode a value as MessagePack that is identical in every process."""
    return encode(canonical(value))


def decoder(annotation: Any) -> msgspec.msgpack.Decoder[Any]:
    """Return a MessagePack decoder for a type that may contain models."""
    return msgspec.msgpack.Decoder(annotation, dec_hook=_load)


def convert(data: Any, annotation: Any) -> Any:
    """Convert plain data to a type that may contain models.

    Raises:
        msgspec.ValidationError: the data does not match the type.
    """
    return msgspec.convert(data, annotation, dec_hook=_load)


def _load_json(kind: Any, text: str | bytes) -> Any:
    return kind.model_validate_json(text, by_alias=True, by_name=True)


def json_enc_hook(model: Any) -> msgspec.Raw:
    """Encode a model; an ``enc_hook`` for ``msgspec.json``.

    Raises:
        TypeError: the value is not a model, or its JSON would lose a field.
        ValueError: the model is invalid.
    """
    _require_model(model)
    text = model.model_dump_json(by_alias=False, round_trip=True, warnings=False)
    loaded = _load_json(type(model), text)
    for name in type(model).model_fields:
        if getattr(loaded, name) != getattr(model, name):
            raise TypeError(
                f"{type(model).__name__}.{name} would change when read back from JSON; secret and "
                "excluded fields need a serializer that keeps their value"
            )
    return msgspec.Raw(text)


def json_dec_hook(kind: Any, data: Any) -> Any:
    """Decode a model; a ``dec_hook`` for ``msgspec.json``."""
    return _load_json(kind, msgspec.json.encode(data)) if is_model(kind) else data
