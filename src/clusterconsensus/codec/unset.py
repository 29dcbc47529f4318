"""Finds the unset fields of the pydantic models in a value, and restores them after decoding.

An encoded model has all its fields, so that no value depends on the reader's defaults. A decoded
model therefore counts them all as set, and ``exclude_unset`` would turn a patch into a replacement.
The sender passes the result of ``find_unset`` beside the value, and the reader ``restore_unset``.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Literal

import msgspec

from clusterconsensus.codec.models import encode_field, json_enc_hook
from clusterconsensus.codec.nesting import SETS, SIMPLE, is_flat
from clusterconsensus.codec.records import is_model, is_record, is_root_model, values_of
from clusterconsensus.codec.set_members import Content, content_of, pair_members

Path = tuple[str | int, ...]
"""The steps to a model: the index in a sequence, or a field, key or member of a set as text.

A path does not depend on the order or number of fields, so it serves any version of a class.
"""

Unset = list[tuple[tuple[str, ...], list[Path]]]
"""Names of unset fields, each group with the paths of its models. JSON can hold it."""

_Wanted = tuple[Path, tuple[str, ...]]
_Kind = Literal["root", "model", "record", "mapping", "set", "sequence", "scalar"]

_decode_content = msgspec.json.Decoder(Content).decode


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
    if unset:
        _restore(value, [(path, names) for names, paths in unset for path in paths], 0)


def _restore(value: Any, wanted: list[_Wanted], depth: int) -> None:
    """Restore the models in the value to which the first ``depth`` steps of each path lead."""
    kind = _kind_of(type(value))
    if kind == "root":
        _restore(value.root, wanted, depth)
        return
    by_step: dict[str | int, list[_Wanted]] = {}
    for path, names in wanted:
        if len(path) > depth:
            by_step.setdefault(path[depth], []).append((path, names))
        elif kind == "model":
            value.model_fields_set.difference_update(names)
    if by_step:
        for step, part in _members(value, by_step) if kind == "set" else _parts(value, kind):
            if step in by_step:
                _restore(part, by_step[step], depth + 1)


def _members(value: Any, steps: Collection[str | int]) -> list[tuple[str, object]]:
    """Return the members of a set with the steps of the sender, whose records may differ."""
    members = [(_member_step(each), each) for each in value]
    written: dict[str, Content] = {}
    for step in map(str, steps):
        with suppress(msgspec.DecodeError, UnicodeError):  # the sender may have had a list
            written[step] = _decode_content(step)
    paired = pair_members(written, {step: _decode_content(step) for step, _ in members})
    return [(paired[step], member) for step, member in members if step in paired]


def models_in(value: Any) -> list[tuple[Path, Any]]:
    """Return each model in a value, with its path."""
    found: list[tuple[Path, Any]] = []
    _add_models(value, (), found)
    return found


def _add_models(value: Any, path: Path, found: list[tuple[Path, Any]]) -> None:
    kind = _kind_of(type(value))
    if kind == "root":  # it is encoded as its content, and may have been sent as that
        _add_models(value.root, path, found)
        return
    if kind == "model":
        found.append((path, value))
        if SIMPLE.issuperset(map(type, vars(value).values())):
            return
    for step, part in _parts(value, kind):
        if type(part) not in SIMPLE:
            _add_models(part, (*path, step), found)


def _classify(kind: type) -> _Kind:
    if is_model(kind):
        return "root" if is_root_model(kind) else "model"
    if is_record(kind):
        return "record"
    if issubclass(kind, Mapping):
        return "mapping"
    if issubclass(kind, SETS):
        return "set"
    return "sequence" if issubclass(kind, list | tuple | deque) else "scalar"


_kind_of: Callable[[type], _Kind] = lru_cache(maxsize=1024)(_classify)


def _parts(value: Any, kind: _Kind) -> Iterable[tuple[str | int, object]]:
    """Return the values directly inside a value that may hold models, with their steps."""
    if kind == "scalar" or is_flat(value):
        return ()
    if kind == "sequence":
        return enumerate(value)
    if kind == "mapping":
        items = enumerate(value.items())
        return [(_key_step(key, n), part) for n, (key, part) in items if type(part) not in SIMPLE]
    if kind == "set":
        return [(_member_step(each), each) for each in value if models_in(each)]
    return values_of(value).items()


def _key_step(key: object, index: int) -> str | int:
    """Return the same step for a key before and after its conversion, as for ``"17"`` and 17."""
    if type(key) in (str, int):
        return str(key)
    # A key with parts may gain a field.
    return str(_plain(key)) if _kind_of(type(key)) in ("scalar", "root") else index


def _member_step(member: object) -> str:
    return msgspec.json.encode(content_of(_plain(member))).decode()


def _plain(value: object) -> object:
    try:
        return msgspec.msgpack.decode(encode_field(value))
    except OverflowError:  # JSON holds larger integers than MessagePack
        return msgspec.json.decode(msgspec.json.encode(value, enc_hook=json_enc_hook))
