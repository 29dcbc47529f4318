"""Results as bytes that are the same in every process.

Members compare what they computed by its bytes (R9), and two things are left to chance in them: the
order of a set, which differs from process to process, and the sign of a NaN, which differs between
processors. Here a set is encoded in the order of its members' bytes, and NaN in one form.
"""

from __future__ import annotations

import copy
import operator
import re
from collections.abc import Callable, Collection
from dataclasses import is_dataclass
from enum import Enum
from typing import Any

import msgspec

from clusterconsensus.codec.nesting import EXACT, SETS, check_nesting, fields_of
from clusterconsensus.state import Codec

_encode = msgspec.msgpack.Encoder().encode

_ODD_NAN = re.compile(rb"\xcb(?!\x7f\xf8\0{6}|[\x7f\xff]\xf0\0{6})[\x7f\xff][\xf0-\xff]", re.DOTALL)
"""An encoded NaN other than ``math.nan``. In the middle of a string it may mean nothing."""


def result_encoder(codec: Codec) -> Callable[[Any], bytes]:
    """How a codec encodes results by the rules of feature level 3 (R8): canonically, if it has a
    method ``encode_canonical_result``, and never what is nested too deeply."""
    canonical: Callable[[Any], bytes] | None = getattr(codec, "encode_canonical_result", None)
    if canonical is not None:
        return canonical

    def encode(result: Any) -> bytes:
        data = codec.encode_result(result)
        check_nesting(result)
        return data

    return encode


def is_canonical(kinds: Collection[type[Any]], data: bytes) -> bool:
    """Whether a value of these kinds (``kinds_in``) leaves nothing of its MessagePack to chance."""
    if kinds and any(issubclass(kind, (*SETS, Enum)) or is_dataclass(kind) for kind in kinds):
        return False
    return 0xCB not in data or not _ODD_NAN.search(data)


def canonical(value: Any) -> Any:
    """The same value with each set as a tuple in the order of its members' bytes, and each NaN as
    ``math.nan``. What needs no change stays the very same object: msgspec leaves out fields that
    have their default."""
    if type(value) in EXACT:
        return value
    held = value.value if isinstance(value, Enum) else value
    found = held
    if type(held) is float:
        # Another one each time: as keys of a dict they are not equal.
        found = float("nan") if _ODD_NAN.match(_encode(held)) else held
    elif isinstance(held, dict):
        found = {canonical(key): canonical(part) for key, part in held.items()}
    elif isinstance(held, (list, tuple, *SETS)):
        parts = tuple(map(canonical, held))
        if isinstance(held, SETS) and len(held) > 1:
            found = tuple(sorted(parts, key=_encode))
        elif not all(map(operator.is_, parts, held)):
            found = parts
    else:
        for name in fields_of(held) or ():
            part = getattr(held, name, None)
            better = canonical(part)
            # msgspec leaves out what an object has only from its class, as one that was decoded.
            if better is not part or name not in getattr(held, "__dict__", (name,)):
                found = copy.copy(held) if found is held else found
                force_setattr(found, name, better)
    return value if found is held else found


def force_setattr(holder: Any, name: str, value: Any) -> None:
    """Set an attribute, also of what is frozen."""
    if isinstance(holder, msgspec.Struct):
        msgspec.structs.force_setattr(holder, name, value)
    else:
        object.__setattr__(holder, name, value)
