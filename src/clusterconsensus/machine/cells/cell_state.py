"""A ``Machine`` as the state of a running member, whose log has writes instead of calls to run."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NoReturn

from clusterconsensus.errors import DivergedError, ReplayError, SettingsError
from clusterconsensus.machine.base import Machine, attributes_of, installed_snapshot_of
from clusterconsensus.machine.cells.deploys.inspection import misreading_of, problem_of
from clusterconsensus.machine.cells.engine import Engine
from clusterconsensus.machine.cells.runner import Runner
from clusterconsensus.machine.cells.scope import session_of
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.sessions.state import LiveState
from clusterconsensus.machine.cells.stored.snapshots import HEAD_BYTES, is_snapshot_of_cells
from clusterconsensus.machine.indexes import catalog
from clusterconsensus.machine.methods.timer_steps import Steps
from clusterconsensus.state import Codec, Context, Readable


def has_cell_state(machine: Machine) -> bool:
    """Return whether a running member has a machine."""
    return type(session_of(machine)) is LiveState


def _has_own_data(machine: Machine) -> bool:
    with suppress(Exception):  # the application's ``__eq__`` may raise anything
        return vars(machine) != attributes_of(type(machine)).initial
    return True


class CellState:
    """The ``State`` that stands for a machine, until ``release``.

    Raises:
        SettingsError: an attribute cannot be stored, or another running member has the machine.
    """

    def __init__(self, machine: Machine, codec: Codec) -> None:
        if has_cell_state(machine):
            raise SettingsError(
                f"this {type(machine).__name__} is already the state of a running member: give "
                "each member its own instance"
            )
        self.machine = machine
        self.__state_version__ = machine.__state_version__
        self.__oldest_state_version__ = machine.__oldest_state_version__
        self.has_own_data = _has_own_data(machine)
        """Whether the application has passed other values than the class's initial ones."""
        self._checks_new_data = False
        self._checked_digest: int | None = None
        self.engine = engine = Engine(machine, codec)
        # A new cluster begins with its founder's snapshot, which must have the machine's data.
        engine.runner.take_over(machine.__state_version__)
        self.read = engine.read
        self.result_listeners: dict[str, Callable[[object, bool], None]] = {}
        """By outbox, a function that gets each settled key, and whether its call added it again."""
        self.latest_steps: Steps = {}
        """Like those listeners, it gets only this member's own runs, when they have committed."""

    def release(self) -> None:
        """Return the machine to the application, with the present data."""
        self.engine.release()

    def fork(self, encode_result: Callable[[Any], bytes]) -> Runner:
        """Return a runner on a copy of the state.

        Raises:
            ReplayError: the class must not take over the data, which has changed since ``check``.
        """
        runner = self.engine.fork(encode_result)
        replica = runner.replica
        needs_check = replica.binding.may_misfit and replica.store.digest != self._checked_digest
        if needs_check and (problem := problem_of(replica)):
            raise ReplayError(problem)
        return runner

    def index_problems(self) -> dict[str, str]:
        """Return ``Status.index_problems``. It reads only counters, so it needs no lock."""
        tables = list(self.engine.replica.indexes.built.values())
        found = {name: catalog.problem_of(each) for table in tables for name, each in table.items()}
        return {name: problem for name, problem in found.items() if problem}

    def note_settled(self, attribute: str, key: object, is_added_again: bool) -> None:
        """Pass an item whose result has committed to the listener of its outbox."""
        if listener := self.result_listeners.get(attribute):
            listener(key, is_added_again)

    def writer(self, writes: Sequence[bytes], *, is_bulk: bool) -> Callable[[], None]:
        """Return a function that applies the writes of some calls, in one step for all readers.

        It raises ``ReplayError`` if the writes do not fit this copy, or the class would misread
        them. With ``is_bulk``, it holds the lock only briefly, and any thread may call it.
        """
        engine = self.engine
        replica = self.engine.replica

        def write() -> None:
            try:
                if is_bulk:
                    copy = engine.apply_to_copy(writes)
                    self._check_written(copy)
                    engine.replace(replica, copy)
                else:
                    with engine.lock:
                        for each in writes:
                            engine.apply(each)
                    self._check_written(replica)
            except DivergedError as error:
                raise ReplayError(str(error)) from error

        return write

    def _check_written(self, replica: Replica) -> None:
        if self._checks_new_data and (problem := misreading_of(replica)):
            raise ReplayError(problem)

    def check(self, directory: str) -> None:
        """Raise ``ReplayError`` unless the class can read all data. This may take long."""
        try:
            self.engine.check()
        except ReplayError as error:
            raise ReplayError(f"cannot start in {directory}: {error}. No data was lost") from None
        self._checked_digest = self.engine.digest

    def check_new_data(self) -> None:
        """Refuse unsuitable snapshots and writes from now on. A replay may pass through some."""
        self._checks_new_data = True

    def converted(self, load: Callable[[], Readable]) -> Iterator[bytes] | None:
        """Return the cells for a result of ``Machine.snapshot``; None for a snapshot of cells.

        Only a cluster's founder may do this, because two conversions can give different bytes.

        Raises:
            ReplayError: the class cannot load or store the data.
        """
        if is_snapshot_of_cells(load().read(HEAD_BYTES)):
            return None
        machine = self.engine.replica.declaration.new_machine(self.machine)
        try:
            machine.install(load())
            if unknown := ", ".join(installed_snapshot_of(machine).removed):
                raise TypeError(f"the class lacks {unknown}: declare that, or list it in retired")
            engine = Engine(machine)
        except (TypeError, ValueError) as error:
            raise ReplayError(str(error)) from error
        engine.runner.take_over(self.__state_version__)
        return engine.snapshot()

    # -- State

    def apply(self, change: Any, context: Context) -> NoReturn:
        """Refuse a call that was logged without its writes."""
        raise ReplayError(
            f"the log has a call of {type(self.machine).__name__} without its writes: start the "
            "release and the class that have logged it"
        )

    def snapshot(self) -> Iterator[bytes]:
        """See ``State``."""
        return self.engine.snapshot()

    def state_digest(self) -> Iterator[bytes]:
        """Return chunks that members compare. They raise if this copy is corrupt."""
        return self.engine.checked_digest()

    def install(self, snapshot: Readable) -> None:
        """See ``State``."""
        self.engine.install(snapshot, is_checked=self._checks_new_data)
