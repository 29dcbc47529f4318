"""Finds the unset fields of the pydantic models in a value, and restores them after decoding.

An encoded model has all its fields, so that no value depends on the reader's defaults. A decoded
model therefore counts them all as set, and ``exclude_unset`` would turn a patch into a replacement.
The sender passes the result of ``find_unset`` beside the value, and the reader ``restore_unset``.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec

from clusterconsensus.codec.models import encode_field, json_enc_hook
from clusterconsensus.codec.nesting import SETS, SIMPLE, is_flat
from clusterconsensus.codec.records import is_model, is_record, is_root_model, values_of

Path = tuple[str | int, ...]
"""The steps to a model: the index in a sequence, or a field, key or member of a set as text.

A path does not depend on the order of fields or keys, so it also serves another version of a class.
"""

Unset = list[tuple[tuple[str, ...], list[Path]]]
"""Names of unset fields, each group with the paths of its models. JSON can hold it."""


def find_unset(value: object) -> Unset:
    """Return the unset fields of the models in a value, which must not contain itself."""
    if "pydantic.main" not in sys.modules:
        return []
    groups: dict[tuple[str, ...], list[Path]] = {}
    for path, model in models_in(value):
        given = model.model_fields_set
        if names := tuple(name for name in vars(model) if name not in given):
            groups.setdefault(names, []).append(path)
    return list(groups.items())


def restore_unset(value: object, unset: Unset) -> None:
    """Make the listed fields of a decoded value unset again. Their values stay.

    A model or field that the value lacks is skipped: the reader may have another class.
    """
    if not unset:
        return
    names_by_path = {tuple(path): names for names, paths in unset for path in paths}
    for path, model in models_in(value):
        model.model_fields_set.difference_update(names_by_path.get(path, ()))


def models_in(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield each model in a value, with its path."""
    kind = type(value)
    if is_root_model(kind):  # it is encoded as its content, and may have been sent as that
        yield from models_in(value.root, path)
        return
    if is_model(kind):
        yield path, value
        if is_flat(vars(value)):
            return
    for step, part in _parts(value):
        if type(part) not in SIMPLE:
            yield from models_in(part, (*path, step))


def _parts(value: Any) -> Iterable[tuple[str | int, object]]:
    """Return the values directly inside a value that may hold models, with their steps."""
    if is_flat(value):
        return ()
    if is_record(type(value)):
        return values_of(value).items()
    if isinstance(value, Mapping):
        return [(_text(key), part) for key, part in value.items() if type(part) not in SIMPLE]
    if isinstance(value, SETS):
        return [(_text(each), each) for each in value if any(models_in(each))]
    return enumerate(value) if isinstance(value, list | tuple | deque) else ()


def _text(key: object) -> str:
    """Return the same text for a key before and after its conversion, as for ``"17"`` and 17."""
    if type(key) in (str, int):
        return str(key)
    try:
        return str(msgspec.msgpack.decode(encode_field(key)))
    except OverflowError:  # JSON holds larger integers than MessagePack
        return msgspec.json.encode(key, enc_hook=json_enc_hook).decode()
