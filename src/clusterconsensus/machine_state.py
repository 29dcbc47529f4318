"""What belongs to the state of a ``Machine``: its annotated attributes, and how they are saved.

What is saved is read back at once, because a member that restarts goes on with what it has read: an
object must not come back as one of another kind, and what no annotation describes must not be left
out. Sets are saved in one order, so that equal states have equal snapshots.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping
from copy import copy, deepcopy
from typing import Any, ClassVar, Final, TypeVar, get_origin, get_type_hints

import msgspec

from clusterconsensus.codec.canonical import canonical
from clusterconsensus.codec.nesting import SETS, NestingError, kinds_in

_encode = msgspec.msgpack.Encoder().encode
_decode_apart = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode

_CONSTANT = frozenset((ClassVar, Final))
_SIMPLE = (str, int, float, bytes)
"""What derives from these is equal to what comes back."""
_SHARED = (dict, list, set, bytearray, deque)


class Attributes:
    """The attributes of one class that belong to the state.

    Arguments:
        owner: The class.
        apart: Names that do not.

    Raises:
        TypeError: an attribute has no value to begin with, or could not be read again.
    """

    def __init__(self, owner: type[Any], apart: Collection[str]) -> None:
        self.owner = owner.__name__
        self.initial: dict[str, Any] = {}
        self._decoders: dict[str, msgspec.msgpack.Decoder[Any]] = {}
        self.numbers: dict[str, type[int] | type[float]] = {}
        """Attributes that are one number. A bool is an int for Python, and an int is a float."""
        for name, wanted in hints_of(owner, self.owner).items():
            if name in apart or _CONSTANT.intersection((wanted, get_origin(wanted))):
                continue
            if wanted in (int, float):
                self.numbers[name] = wanted
            if not hasattr(owner, name):
                raise TypeError(f"{self.owner}.{name} needs a value to begin with: '{name}: … = …'")
            if isinstance(wanted, TypeVar) or (get_origin(wanted) and wanted.__parameters__):
                raise TypeError(f"{self.owner}.{name} needs an annotation without type variables")
            try:
                self._decoders[name] = msgspec.msgpack.Decoder(wanted)
            except TypeError as error:
                raise TypeError(f"{self.owner}.{name} cannot be saved: {error}") from None
            self.initial[name] = deepcopy(getattr(owner, name))
        self.settle(self.initial)
        self._proven: dict[str, set[type[Any]]] = {name: set() for name in self.initial}
        """What has come back as what it was."""
        self._shared = {
            name: (value, copy(value))
            for kind in owner.__mro__
            for name, value in vars(kind).items()
            if isinstance(value, _SHARED) and not (name in apart or name in self.initial)
        }
        """What all machines of the class have in common, and how it was."""

    def settle(self, held: dict[str, Any]) -> None:
        """Make each number of the type that it would have after a restart."""
        for name, kind in self.numbers.items():
            value = held.get(name)
            if type(value) is not kind and isinstance(value, int):
                held[name] = kind(value)

    def encode(self, held: Mapping[str, Any]) -> bytes:
        """The attributes of a machine as bytes.

        Raises:
            TypeError: something would be lost or changed.
        """
        for name, (value, before) in self._shared.items():
            if value != before:
                raise TypeError(
                    f"{self.owner}.{name} has changed, and is no part of the state: annotate it "
                    f"in the class, '{name}: … = …', and not as a ClassVar"
                )
        kinds = {name: _kinds_in(held[name]) for name in self.initial}
        data = _encode({name: self._saved(name, held[name], kinds[name]) for name in kinds})
        found, _ = self.decode(data)
        for name, proven in self._proven.items():
            if kinds[name] <= proven:
                continue
            for kind in sorted(kinds[name] - _kinds_in(found[name]), key=str):
                if not issubclass(kind, _SIMPLE):
                    raise TypeError(
                        f"{self.owner}.{name} holds a {kind.__qualname__}, which its annotation "
                        "does not say: it would be none after a restart"
                    )
            proven |= kinds[name]
        return data

    def _saved(self, name: str, value: Any, kinds: set[type[Any]]) -> msgspec.Raw:
        if any(issubclass(kind, SETS) for kind in kinds):
            value = canonical(value)
        try:
            return msgspec.Raw(_encode(value))
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            raise TypeError(f"{self.owner}.{name} cannot be saved: {error}") from None

    def decode(self, data: bytes) -> tuple[dict[str, Any], list[str]]:
        """The attributes in what was saved, each with its type; those that the class has got since
        with their first value. And the names of those that it has no more.

        Raises:
            TypeError: one is not what its annotation says.
        """
        held = _decode_apart(data)
        found = {}
        for name, decoder in self._decoders.items():
            if name not in held:
                found[name] = deepcopy(self.initial[name])
                continue
            try:
                found[name] = decoder.decode(held[name])
            except (msgspec.MsgspecError, TypeError, ValueError) as error:
                raise TypeError(
                    f"{self.owner}.{name} holds what its annotation does not say: {error}"
                ) from None
        return found, sorted(held.keys() - found.keys())


def hints_of(annotated: Any, name: str) -> dict[str, Any]:
    """The annotations of a class or function.

    Raises:
        TypeError: one names what is not there while the program runs.
    """
    try:
        return get_type_hints(annotated)
    except NameError as error:
        raise TypeError(
            f"the annotations of {name} need what its module has only for type checkers: {error}"
        ) from None


def _kinds_in(value: Any) -> set[type[Any]]:
    try:
        return kinds_in(value)
    except NestingError:
        return set()  # it is saved unexamined
