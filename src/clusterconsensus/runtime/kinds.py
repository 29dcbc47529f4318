"""The kinds of state. Only ``kind_of`` asks for the type of an application's object.

| kind | its changes | its log holds |
|---|---|---|
| ``StateKind``: a custom state, or a store | any data | changes, which each member applies |
| ``TypedKind``: a ``Machine`` with its own ``snapshot`` | calls | the same |
| ``CellKind``: any other ``Machine`` | calls | the writes of the master's run |

A ``Machine`` has the second kind until its member starts, and while ``cells.switch`` is off.
"""

from collections.abc import Callable, Collection
from functools import partial
from io import BufferedReader
from types import FunctionType
from typing import Any, BinaryIO, cast, override

from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.errors import InvalidChangeError, SettingsError
from clusterconsensus.machine import base
from clusterconsensus.machine.base import Machine
from clusterconsensus.machine.cells import switch
from clusterconsensus.machine.cells.cell_state import CellState, has_cell_state
from clusterconsensus.machine.cells.stored.snapshots import HEAD_BYTES, is_snapshot_of_cells
from clusterconsensus.machine.methods.admission import admission_of
from clusterconsensus.machine.methods.commits import as_method_call
from clusterconsensus.machine.methods.guard import screen
from clusterconsensus.machine.methods.json_numbers import check_numbers
from clusterconsensus.machine.methods.unset_fields import UNSET_KEY, without_unset
from clusterconsensus.machine.protection.replay_hazards import check_replayable
from clusterconsensus.state import Codec, DiskState, State, check_state, hooks_of


class OtherKindError(Exception):
    """A snapshot stems from another kind of state. So do those of all peers."""


def kind_of(state: Any) -> StateKind:
    """Return the kind of a state, or of the ``CellState`` that stands for one."""
    if isinstance(state, CellState):
        return CellKind(state)
    return TypedKind(state) if isinstance(state, Machine) else StateKind(state)


class StateKind:
    """A custom state. The other kinds override what differs for them."""

    has_typed_calls = False
    """Whether its changes are calls, which clients may send packed and on lines."""
    signed: Machine | None = None
    """The machine whose methods' signatures accompany its calls. An own ``apply`` has none."""
    live: Machine | None = None
    """The machine whose Python objects are the replicated state."""
    cells: CellState | None = None
    """The replicated state, if the master runs calls before it logs them."""

    def __init__(self, given: Any) -> None:
        self.given = given
        """The object that the application has passed."""
        self.name = type(given).__name__

    @property
    def runs_calls_once(self) -> bool:
        """Whether a member gives the state cells."""
        return False

    def check(self) -> None:
        """Raise ``SettingsError`` unless a member can replicate the state."""
        check_state(self.given)

    def default_codec(self) -> Codec:
        """Return the codec of a member that is given none."""
        return MsgpackCodec()

    def replicated(self, codec: Codec) -> State:
        """Return the state for the applier of a starting member."""
        state: State = self.given
        return state

    def version_declaration(self, version: int) -> str:
        """Return the code with which the state declares a version."""
        return f"__state_version__ = {version}"

    def check_snapshot(self, snapshot: BinaryIO) -> None:
        """Raise ``OtherKindError`` for the snapshot of another kind. This consumes nothing."""

    # -- changes

    def method_names(self) -> Collection[str]:
        """Return the names of the methods that changes may call."""
        return ()

    def admission(self) -> Callable[[Any, int], None] | None:
        """Return the check of a decoded change at a feature level, if there is one."""
        return hooks_of(self.given).admit

    def screen(self, codec: Codec) -> Callable[[bytes, int, Any], bytes] | None:
        """Return the function that completes an encoded call, if any; see ``machine.screen``."""
        return None

    def without_notes(self, change: Any) -> Any:
        """Return a change without the part that ``screen`` can compress; None if it has none."""
        return None

    def as_event(self, change: Any) -> Any:
        """Return a decoded change as commit events show it."""
        return change

    # -- clients

    def public_functions(self) -> dict[str, FunctionType]:
        """Return what a client can call by name, which may need a permission."""
        return {}

    def check_numbers(self, changes: list[Any], json: bytes) -> None:
        """Refuse changes that have arrived as JSON, if decoding has rounded a number."""

    def typed(self) -> Machine:
        """Return the machine for a client's typed call, or raise ``InvalidChangeError``."""
        raise InvalidChangeError(f"{self.name} is not a Machine: use submit or read")


class TypedKind(StateKind):
    """A custom state with typed calls."""

    has_typed_calls = True

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine)
        self._machine = machine
        self.live = machine
        self.signed = machine if type(machine).apply is Machine.apply else None

    @property
    @override
    def runs_calls_once(self) -> bool:
        return switch.IS_ON and type(self._machine).snapshot is Machine.snapshot

    @override
    def check(self) -> None:
        super().check()
        if isinstance(self._machine, DiskState):
            raise SettingsError(
                f"{self.name} is both a Machine and a DiskState, but a Machine keeps its data in "
                "memory: inherit from only one of them"
            )
        if not has_cell_state(self._machine):  # otherwise it has passed, and has views now
            base.check_machine(self._machine)
        check_replayable(type(self._machine))

    @override
    def default_codec(self) -> Codec:
        codec = MsgpackCodec()
        codec.be_quiet()
        return codec

    @override
    def replicated(self, codec: Codec) -> State:
        return CellState(self._machine, codec) if self.runs_calls_once else self._machine

    @override
    def version_declaration(self, version: int) -> str:
        return f"class {self.name}(Machine, version={version})"

    @override
    def check_snapshot(self, snapshot: BinaryIO) -> None:
        has_cells = is_snapshot_of_cells(cast(BufferedReader, snapshot).peek(HEAD_BYTES))
        if has_cells and self.cells is None:
            raise OtherKindError(
                f"the data was saved without a snapshot method of the class: remove "
                f"{self.name}.snapshot, or begin a new cluster"
            )
        if self.cells is not None and not has_cells:
            raise OtherKindError(
                f"the data was saved by a snapshot method that {self.name} lacks: restore that "
                "method, or begin a new cluster"
            )

    @override
    def method_names(self) -> Collection[str]:
        return base.methods_of(type(self._machine))

    @override
    def admission(self) -> Callable[[Any, int], None] | None:
        return super().admission() or admission_of(self._machine)

    @override
    def screen(self, codec: Codec) -> Callable[[bytes, int, Any], bytes] | None:
        return partial(screen, self._machine, codec)

    @override
    def without_notes(self, change: Any) -> Any:
        match change:
            case [name, args, dict(named)] if UNSET_KEY in named:
                return [name, args, without_unset(named)]
        return None

    @override
    def as_event(self, change: Any) -> Any:
        return as_method_call(self._machine, change)

    @override
    def public_functions(self) -> dict[str, FunctionType]:
        cls = type(self._machine)
        members = {name: getattr(cls, name, None) for name in dir(cls) if not name.startswith("_")}
        # ``isinstance`` would evaluate lazy proxies.
        return {name: each for name, each in members.items() if type(each) is FunctionType}

    @override
    def check_numbers(self, changes: list[Any], json: bytes) -> None:
        check_numbers(self._machine, changes, json)

    @override
    def typed(self) -> Machine:
        return self._machine


class CellKind(TypedKind):
    """A class whose state is cells, and whose calls run once."""

    def __init__(self, cells: CellState) -> None:
        super().__init__(cells.machine)
        self.live = None
        self.cells = cells
