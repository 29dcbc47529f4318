"""The demo's options, the arguments of its processes, and its fault plan."""

import random
from enum import StrEnum

import msgspec

SECONDS_PER_FAULT = 4.0
"""Time allowed for one fault, the failover, the restart, and some undisturbed writes."""

FIRST_FAULT_SECONDS = 1.0


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The command line, validated."""

    members: int = 3
    seconds: float = 24.0
    seed: int | None = None
    keep: bool = False
    as_json: bool = False
    dashboard: bool = False
    unsafe_acknowledge_early: bool = False
    is_nondeterministic: bool = False


class MemberArguments(msgspec.Struct, frozen=True, kw_only=True, tag="member"):
    """The arguments of a member process."""

    id: str
    address: str
    port: int
    """The loopback port to which writers and the supervisor connect."""
    directory: str
    dashboards: dict[str, str]
    """The admin listener address of each member, by id; empty without ``--dashboard``."""
    unsafe_acknowledge_early: bool
    is_nondeterministic: bool
    """Whether the state is a ``ReceiptBank``."""


class WriterArguments(msgspec.Struct, frozen=True, kw_only=True, tag="writer"):
    """The arguments of a writer process."""

    name: str
    lanes: int
    seed: int
    ports: list[int]
    journal: str


class FaultKind(StrEnum):
    """A fault that is injected into the current master."""

    KILL = "SIGKILL"
    """The master is killed and restarted on the same directory."""
    STOP = "SIGSTOP"
    """The master is frozen, and resumed after another member has become master."""


class Fault(msgspec.Struct, frozen=True):
    """A planned fault and its time, in seconds after the writers start."""

    at_seconds: float
    kind: FaultKind


def plan_faults(seconds: float, seed: int) -> tuple[Fault, ...]:
    """Return the faults of a run in order. There is at least one, and the first is a kill.

    Longer runs get more faults, and every fourth is a freeze. The same seed gives the same faults.
    """
    rng = random.Random(f"faults {seed}")
    count = max(1, round(seconds / SECONDS_PER_FAULT))
    room = (seconds - FIRST_FAULT_SECONDS) / count
    faults = []
    for index in range(count):
        at_seconds = FIRST_FAULT_SECONDS + room * (index + 0.4 * rng.random())
        kind = FaultKind.STOP if index % 4 == 2 else FaultKind.KILL
        faults.append(Fault(at_seconds, kind))
    return tuple(faults)
