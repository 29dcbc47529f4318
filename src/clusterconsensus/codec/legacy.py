"""The typed encoding of feature level 4, which accepts fewer values than ``models``.

It rejects paths, IP addresses and URLs outside a model, and most sets of these or of models.
Members compare results and signatures with earlier versions of the library, so results below level
5 and the defaults in a signature must keep failing in the same way.
"""

from collections import deque
from typing import Any

import msgspec

from clusterconsensus.codec.annotations import class_of
from clusterconsensus.codec.canonical import canonical
from clusterconsensus.codec.containers import collection, plain_annotation
from clusterconsensus.codec.kinds import COLLECTIONS, LEVEL_10_MAPPINGS
from clusterconsensus.codec.models import (
    dump_scalar,
    load_model,
    load_text_or_model,
    model_fields,
    require_model,
)


def _canonical(value: Any) -> Any:
    return canonical(value, mappings=LEVEL_10_MAPPINGS)


def _dump_field(value: Any) -> Any:
    return _canonical(list(value)) if isinstance(value, deque) else dump_scalar(value)


def _dump(model: Any) -> msgspec.Raw:
    require_model(model)
    return msgspec.Raw(
        msgspec.msgpack.encode(_canonical(model_fields(model)), enc_hook=_dump_field)
    )


def encode_canonical(value: Any) -> bytes:
    """Encode a value as MessagePack that is identical in every process."""
    return msgspec.msgpack.encode(_canonical(value), enc_hook=_dump)


def convert(data: Any, annotation: Any) -> Any:
    """Convert plain data to a type that may contain models.

    Raises:
        msgspec.ValidationError: the data does not match the type.
    """
    return msgspec.convert(data, annotation, dec_hook=load_model)


def convert_at_level_7(data: Any, annotation: Any) -> Any:
    """Convert like ``models.convert``, but build no collection, as at feature levels 5 to 7."""
    return msgspec.convert(data, annotation, dec_hook=load_text_or_model)


def convert_at_level_10(data: Any, annotation: Any) -> Any:
    """Convert like ``models.convert``, but leave an ``Iterable`` as it is, as at levels 8 to 10."""
    return msgspec.convert(data, annotation, dec_hook=_load_at_level_10)


def _load_at_level_10(kind: Any, data: Any) -> Any:
    origin = class_of(kind)
    if origin in COLLECTIONS and not isinstance(data, origin):
        return collection(kind, convert_at_level_10(data, plain_annotation(kind)))
    return load_text_or_model(kind, data)
