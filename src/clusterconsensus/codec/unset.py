"""Finds the unset fields of the pydantic models in a value, and restores them after decoding.

An encoded model has all its fields, so that no value depends on the reader's defaults. A decoded
model therefore counts them all as set, and ``exclude_unset`` would turn a patch into a replacement.
The sender passes the result of ``find_unset`` beside the value, and the reader ``restore_unset``.
"""

import json
import sys
import zlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate, chain, repeat
from operator import attrgetter
from typing import Any

import msgspec

from clusterconsensus.codec.kinds import LEAVES, SIMPLE, Shape, kind_of
from clusterconsensus.codec.models import encode_field, json_enc_hook
from clusterconsensus.codec.nesting import MANY, is_flat
from clusterconsensus.codec.records import is_model, is_root_model, values_of
from clusterconsensus.codec.set_members import Content, content_of, pair_members

Path = tuple[str | int, ...]
"""The steps to a model: the index in a sequence, or a field, key or member of a set as text.

A path does not depend on the order or number of fields, so it serves any version of a class.
"""

Unset = list[tuple[tuple[str, ...], list[Path]]]
"""Names of unset fields, each group with the paths of its models. JSON can hold it."""

type _Wanted = tuple[Path, tuple[str, ...]]

_WITHOUT_PARTS = (Shape.SCALAR, Shape.UNKNOWN)
_MOST_FIELDS = 64
"""A mapping with more items is not taken for the plain data of a record, whose steps are names."""
_MAX_EXPANDED_BYTES = 32 * 1024 * 1024

_decode_unset = msgspec.msgpack.Decoder(Unset).decode
_decode_content = msgspec.json.Decoder(Content).decode


def find_unset(value: object, *, is_compact: bool = False) -> Unset:
    """Return the unset fields of the models in a value, which must not contain itself.

    Arguments:
        is_compact: Whether to compress the list, to about a hundred bytes if the models are alike.
    """
    if "pydantic.main" not in sys.modules:
        return []
    groups: dict[tuple[str, ...], list[Path]] = {}
    for path, model in models_in(value, is_compact=is_compact):
        given = model.model_fields_set
        if not given.issuperset(vars(model)):
            names = tuple(name for name in vars(model) if name not in given)
            groups.setdefault(names, []).append(path)
    return _compressed(list(groups.items())) if is_compact and groups else list(groups.items())


def unset_within(value: object, room: int) -> Unset:
    """Return ``find_unset``, which is compact if its JSON would take more than ``room`` bytes."""
    unset = find_unset(value)
    if unset and len(json.dumps(unset, separators=(",", ":"))) > room:
        return find_unset(value, is_compact=True)
    return unset


def _compressed(unset: Unset) -> Unset:
    """Return one group without names, whose only step is the compressed list."""
    relative = [
        (names, list(map(_relative, [(), *paths], paths, strict=False))) for names, paths in unset
    ]
    text = b64encode(zlib.compress(msgspec.msgpack.encode(relative))).decode()
    return [((), [(text,)])]


def _expanded(unset: Unset) -> Unset:
    """Undo ``_compressed``, and return any other list unchanged."""
    match unset:
        case [[[], [[str(text)]]]]:
            with suppress(zlib.error, ValueError):  # then it is a path that leads nowhere
                data = zlib.decompressobj().decompress(b64decode(text), _MAX_EXPANDED_BYTES)
                groups = _decode_unset(data)
                return [(names, list(accumulate(paths, _absolute))) for names, paths in groups]
    return unset


def _relative(previous: Path, path: Path, sign: int = -1) -> Path:
    """Return a path whose indexes count from those of the previous path, so that they repeat."""
    return tuple(
        step + sign * before if isinstance(step, int) and isinstance(before, int) else step
        for step, before in zip(path, chain(previous, repeat(0)), strict=False)
    )


def _absolute(previous: Path, path: Path) -> Path:
    return _relative(previous, path, sign=1)


def restore_unset(value: object, unset: Unset) -> None:
    """Make the listed fields of a decoded value unset again. Their values stay.

    A model or field that the value lacks is skipped: the reader may have another class.
    """
    if unset:
        wanted = [(path, names) for names, paths in _expanded(unset) for path in paths]
        _restore(value, wanted, 0)


def _restore(value: Any, wanted: list[_Wanted], depth: int) -> None:
    """Restore the models in the value to which the first ``depth`` steps of each path lead."""
    shape, is_a_model, is_root = _traits(type(value))
    if is_root:
        _restore(value.root, wanted, depth)
        return
    by_step: dict[str | int, list[_Wanted]] = {}
    for path, names in wanted:
        if len(path) > depth:
            by_step.setdefault(path[depth], []).append((path, names))
        elif is_a_model:
            value.model_fields_set.difference_update(names)
    if not by_step:
        return
    if shape is Shape.SET:
        parts: Iterable[tuple[str | int, object]] = _members(value, by_step)
    else:
        parts = _parts(value, shape, by_position=str not in map(type, by_step))
    for step, part in parts:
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


def models_in(value: Any, *, is_compact: bool = False) -> list[tuple[Path, Any]]:
    """Return each model in a value, with its path.

    Arguments:
        is_compact: Whether the step into a large mapping is a position instead of a key.
    """
    found: list[tuple[Path, Any]] = []
    _add_models(value, (), found, is_compact)
    return found


def _add_models(value: Any, path: Path, found: list[tuple[Path, Any]], is_compact: bool) -> None:
    shape, is_a_model, is_root = _traits(type(value))
    if is_root:  # it is encoded as its content, and may have been sent as that
        _add_models(value.root, path, found, is_compact)
        return
    if is_a_model:
        found.append((path, value))
        if SIMPLE.issuperset(map(type, vars(value).values())):
            return
    elif shape is Shape.SEQUENCE and len(value) >= MANY and _are_flat_models(value):
        found += [((*path, index), model) for index, model in enumerate(value)]
        return
    for step, part in _parts(value, shape, by_position=is_compact):
        if type(part) not in SIMPLE:
            _add_models(part, (*path, step), found, is_compact)


def _are_flat_models(values: Collection[Any]) -> bool:
    """Return whether values are models that hold only scalars."""
    if not all(is_model(kind) and not is_root_model(kind) for kind in set(map(type, values))):
        return False
    fields = chain.from_iterable(vars(each).values() for each in values)
    has_extra = any(map(attrgetter("__pydantic_extra__"), values))
    return not has_extra and LEAVES.issuperset(map(type, fields))


def _inspect(cls: type) -> tuple[Shape, bool, bool]:
    """Return the shape of a class, whether it is a model, and whether it is a root model."""
    return kind_of(cls).shape, is_model(cls), is_root_model(cls)


_traits: Callable[[type], tuple[Shape, bool, bool]] = lru_cache(maxsize=1024)(_inspect)


def _parts(value: Any, shape: Shape, *, by_position: bool) -> Iterable[tuple[str | int, object]]:
    """Return the values directly inside a value that may hold models, with their steps."""
    if shape in _WITHOUT_PARTS or is_flat(value):
        return ()
    if shape is Shape.SEQUENCE:
        return enumerate(value)
    if shape is Shape.MAPPING:
        if by_position and len(value) > _MOST_FIELDS:
            return enumerate(value.values())
        items = enumerate(value.items())
        return [(_key_step(key, n), part) for n, (key, part) in items if type(part) not in SIMPLE]
    if shape is Shape.SET:
        return [(_member_step(each), each) for each in value if models_in(each)]
    return values_of(value).items()


def _key_step(key: object, index: int) -> str | int:
    """Return the same step for a key before and after its conversion, as for ``"17"`` and 17."""
    if type(key) in (str, int):
        return str(key)
    shape, _, is_root = _traits(type(key))
    if is_root or shape in _WITHOUT_PARTS:  # a key with parts may gain a field
        with suppress(TypeError, ValueError):  # only its model may know how to encode it
            return str(_plain(key))
    return index


def _member_step(member: object) -> str:
    try:
        plain = _plain(member)
    except TypeError, ValueError:  # only pydantic's JSON has a form for some part
        plain = _plain_json(member)
    return msgspec.json.encode(content_of(plain)).decode()


def _plain(value: object) -> object:
    try:
        return msgspec.msgpack.decode(encode_field(value))
    except OverflowError:  # JSON holds larger integers than MessagePack
        return _plain_json(value)


def _plain_json(value: object) -> object:
    return msgspec.json.decode(msgspec.json.encode(value, enc_hook=json_enc_hook))
