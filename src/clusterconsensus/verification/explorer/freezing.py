"""Converts the state of a consensus core to a hashable value, and back.

``freeze`` converts a ``Replica`` to nested tuples, and ``thaw`` loads them into a new or an
existing replica. ``thaw(freeze(replica))`` is a clone, and two cores with equal frozen states
behave identically.

The traversal covers every attribute of every component. An unsupported type, such as a new class or
a function, raises ``TypeError``, so a change to the core cannot silently produce a wrong copy.
Immutable values are shared; containers and components are rebuilt.

Permanent components (``PLACES``) live as long as the replica and refer to each other. References to
them are not frozen, and ``thaw`` refills them in place, so the bound methods in the replica's
handler tables stay valid.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from enum import Enum
from operator import attrgetter
from typing import Any

import msgspec

from clusterconsensus.consensus.catchup import SnapshotTransfer
from clusterconsensus.consensus.election import Candidacy
from clusterconsensus.consensus.follower_copy import FollowerCopy
from clusterconsensus.consensus.log import Log
from clusterconsensus.consensus.membership import Request
from clusterconsensus.consensus.progress import Progress
from clusterconsensus.consensus.promotion import CatchUpRound
from clusterconsensus.consensus.removal_notices import Departure
from clusterconsensus.consensus.replica import Replica
from clusterconsensus.consensus.replica_state import ReplicaState
from clusterconsensus.consensus.types import NO_MEMBER
from clusterconsensus.settings import Settings

type Frozen = tuple[Any, ...]
"""The immutable, hashable state of one replica."""

PLACES = (
    "local",
    "local.log",
    "local.time",
    "local.clocks",
    "local.trust",
    "local.suspicion",
    "acceptor",
    "election",
    "master",
    "master.reads",
    "master.divergence",
    "master.catch_up",
    "master.repairs",
    "master.notices",
    "master.batching",
    "master.execution",
    "membership",
    "membership.promotion",
    "membership.handover",
    "membership._notices",
    "receiver",
    "recovery",
)
"""The attribute paths of a replica's permanent components."""

_TRANSIENT = frozenset(
    {Candidacy, Progress, FollowerCopy, CatchUpRound, Request, Departure, SnapshotTransfer}
)
"""Transient components. They do not refer to other components."""

_OWN = ("_attempts_seen", "_halted", "settled")
"""The attributes of ``Replica`` other than its components and handler tables."""
_TABLES = ("_events", "_messages")

_parts_of = attrgetter(*PLACES)


def _blank() -> Replica:
    return Replica(ReplicaState(NO_MEMBER, Settings(), Log()))


_PERMANENT = frozenset(map(type, _parts_of(_blank())))
_ATOMS: frozenset[type] = frozenset({int, float, str, bytes, bool, type(None)})

# -- freezing

_shared: set[type] = set(_ATOMS)
"""Immutable types, which need no copy. Frozen structs and enums are added on first use."""
_names: dict[type, tuple[str, ...]] = {}
"""The attribute names of each component class, in the order its constructor sets them."""


def freeze(replica: Replica) -> Frozen:
    """Return the complete state of a replica as one hashable value.

    Raises:
        TypeError: The replica holds a value of an unsupported type.
    """
    _check_own(replica)
    parts = _parts_of(replica)
    frozen = [_freeze_attributes(part, parts) for part in parts]
    held = replica.__dict__
    frozen.append(tuple(_freeze(held[name]) for name in _OWN))
    return tuple(frozen)


def _check_own(replica: Replica) -> None:
    wanted = {name for name in PLACES if "." not in name} | {*_OWN, *_TABLES}
    if replica.__dict__.keys() != wanted:
        raise TypeError(
            f"unknown or missing attributes: {sorted(replica.__dict__.keys() ^ wanted)}"
        )


def _freeze_attributes(part: Any, standing: tuple[Any, ...] = ()) -> Frozen:
    attributes = part.__dict__
    names = _names.get(type(part))
    if names is None or len(names) != len(attributes):
        names = _learn(part)
    frozen = []
    for name in names:
        value = attributes[name]
        kind = type(value)
        if kind in _shared:
            frozen.append(value)
        elif kind not in _PERMANENT:
            frozen.append(_freeze(value))
        elif not any(value is known for known in standing):
            raise TypeError(f"{name} of {part!r} belongs to another replica")
    return tuple(frozen)


def _learn(part: Any) -> tuple[str, ...]:
    """Record the attribute names of a class. They must be the same for all its instances."""
    names = tuple(part.__dict__)
    if _names.setdefault(type(part), names) != names:
        raise TypeError(f"{type(part).__name__} has attributes {names}, not {_names[type(part)]}")
    return names


def _freeze(value: Any) -> Any:
    kind = type(value)
    if kind in _shared:
        return value
    maker = _FREEZERS.get(kind)
    return _freeze_new_type(value) if maker is None else maker(value)


def _freeze_new_type(value: Any) -> Any:
    """Register a type on first use, and freeze its value."""
    kind = type(value)
    if isinstance(value, msgspec.Struct):
        if not kind.__struct_config__.frozen:
            _FREEZERS[kind] = _freeze_struct
            _THAWERS[kind] = _thaw_struct
            return _freeze_struct(value)
    elif not isinstance(value, Enum):
        raise TypeError(f"cannot freeze {value!r}: unsupported type {kind.__qualname__}")
    _shared.add(kind)
    return value


def _freeze_many(value: Any) -> Frozen:
    return (type(value), *[_freeze(held) for held in value])


def _freeze_set(value: set[Any]) -> Frozen:
    return (set, *sorted(value))


def _freeze_map(value: dict[Any, Any]) -> Frozen:
    return (type(value), *[_freeze(held) for pair in value.items() for held in pair])


def _freeze_part(value: Any) -> Frozen:
    return (type(value), _freeze_attributes(value))


def _freeze_struct(value: Any) -> Frozen:
    kind = type(value)
    return (kind, *[_freeze(getattr(value, name)) for name in kind.__struct_fields__])


_FREEZERS: dict[type, Callable[[Any], Frozen]] = {
    list: _freeze_many,
    tuple: _freeze_many,
    deque: _freeze_many,
    set: _freeze_set,
    dict: _freeze_map,
    OrderedDict: _freeze_map,
    **dict.fromkeys(_TRANSIENT, _freeze_part),
}

# -- thawing


def thaw(frozen: Frozen, into: Replica | None = None) -> Replica:
    """Return a replica that has the frozen state.

    Arguments:
        frozen: A result of ``freeze``.
        into: The replica to overwrite, or None to create one. The result shares no mutable state
            with other replicas.
    """
    replica = _blank() if into is None else into
    for part, values in zip(_parts_of(replica), frozen, strict=False):
        _refill(part, values)
    for name, value in zip(_OWN, frozen[-1], strict=True):
        setattr(replica, name, _thaw(value))
    return replica


def _refill(part: Any, values: Frozen) -> None:
    attributes = part.__dict__
    names = _names[type(part)]
    if len(names) == len(values):
        for name, value in zip(names, values, strict=True):
            attributes[name] = value if type(value) is not tuple else _THAWERS[value[0]](value)
        return
    # The frozen values omit references to permanent components.
    index = 0
    for name in names:
        if type(attributes[name]) in _PERMANENT:
            continue
        value = values[index]
        index += 1
        attributes[name] = value if type(value) is not tuple else _THAWERS[value[0]](value)


def _thaw(value: Any) -> Any:
    return value if type(value) is not tuple else _THAWERS[value[0]](value)


def _thaw_many(frozen: Frozen) -> Any:
    return frozen[0](_thaw(value) for value in frozen[1:])


def _thaw_map(frozen: Frozen) -> Any:
    values = [_thaw(value) for value in frozen[1:]]
    return frozen[0](zip(values[::2], values[1::2], strict=True))


def _thaw_part(frozen: Frozen) -> Any:
    part = object.__new__(frozen[0])
    for name, value in zip(_names[frozen[0]], frozen[1], strict=True):
        part.__dict__[name] = _thaw(value)
    return part


def _thaw_struct(frozen: Frozen) -> Any:
    return frozen[0](*[_thaw(value) for value in frozen[1:]])


_THAWERS: dict[type, Callable[[Frozen], Any]] = {
    list: _thaw_many,
    tuple: _thaw_many,
    deque: _thaw_many,
    set: _thaw_many,
    dict: _thaw_map,
    OrderedDict: _thaw_map,
    **dict.fromkeys(_TRANSIENT, _thaw_part),
}
