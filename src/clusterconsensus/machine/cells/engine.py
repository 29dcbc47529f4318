"""One member's state of a ``Machine``: it runs calls and queries, and applies writes."""

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass
from itertools import chain
from threading import RLock
from typing import Any

from clusterconsensus.codec import MsgpackCodec, result_encoder
from clusterconsensus.errors import Refusal, ReplayError, SettingsError, StateFailedError
from clusterconsensus.machine import base
from clusterconsensus.machine.base import Machine
from clusterconsensus.machine.cells.deploys.erasure import erase
from clusterconsensus.machine.cells.deploys.inspection import problem_of
from clusterconsensus.machine.cells.deploys.takeover import take_over
from clusterconsensus.machine.cells.layouts.description import Description
from clusterconsensus.machine.cells.sessions.calls import Attempts
from clusterconsensus.machine.cells.sessions.declaration import declaration_of
from clusterconsensus.machine.cells.sessions.queries import Queries
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.sessions.results import detach, without_views
from clusterconsensus.machine.cells.sessions.state import LiveState
from clusterconsensus.machine.cells.sessions.transaction import Transaction
from clusterconsensus.machine.cells.stored.snapshots import Loader, frames_in, snapshot_of
from clusterconsensus.machine.cells.stored.store import Store
from clusterconsensus.machine.cells.stored.trees import pack, unpack
from clusterconsensus.machine.cells.values.forms import UnreadableError
from clusterconsensus.machine.protection.result_copy import copy_of_result
from clusterconsensus.state import NEWEST, NO_DRAWS, Codec, Context, Readable, rewind, with_version


@dataclass(slots=True)
class Execution:
    """The effects of a call."""

    outcome: bytes | Exception
    """Its encoded result, or its error."""
    writes: bytes
    """For ``Engine.apply`` on the other members; empty if it has changed nothing. A failed call can
    have writes, such as the removal of an outbox's item."""
    settled: Collection[tuple[str, Any]] = ()
    """The attribute and the key of each item that an outbox's method has removed."""


class Engine:
    """The state of a machine. It begins with the machine's attributes, or with a snapshot.

    The machine itself stays readable, and shows the engine's state from then on.

    Raises:
        SettingsError: an attribute of the machine cannot be stored.
    """

    def __init__(self, machine: Machine, codec: Codec | None = None) -> None:
        cls = type(machine)
        self._codec = codec or MsgpackCodec()
        self._encode_result = result_encoder(self._codec)
        self._declaration = declaration = declaration_of(cls)
        self._description = Description(
            declaration.hints, cls.__state_version__, base.retired_by(cls)
        )
        self._has_own_apply = cls.apply is not Machine.apply
        self.state = machine
        self.lock: AbstractContextManager[Any] = RLock()
        """Held while the cells change or a query runs, since any thread may read ``state``."""
        self._initial = dict(vars(machine))
        replica = self._new_replica(Store())
        if problem := problem_of(replica):
            raise SettingsError(problem)
        self._live = LiveState(replica, self.lock, self.read)
        self._use(replica)

    def _new_replica(self, store: Store) -> Replica:
        return Replica(self._declaration, self._description, self.state, self._initial, store)

    def _use(self, replica: Replica) -> None:
        self.replica = self._live.replica = replica
        self._queries = Queries(replica)
        self._ready_version: int | None = None
        """The version for whose calls this class has taken the store over, since the last
        writes of another member."""
        self._erasure: Iterator[bytes] | None = None

    # -- calls

    def execute(self, change: bytes, context: Context) -> Execution:
        """Run an encoded call, and apply its writes here."""
        if context.version == NEWEST:
            context = with_version(context, self._description.layout.version)
        with self.lock:
            if conflict := self.replica.binding.conflict:
                return Execution(UnreadableError(conflict), b"")
            batches = self._take_over(context.version or 1)
            attempts = Attempts()
            try:
                while (execution := self._attempt(change, context, attempts)) is None:
                    attempts.begin_next()
                    rewind(context, NO_DRAWS)
            except BaseException as error:  # such as SystemExit; the batches must still be logged
                failure = StateFailedError(f"{self._declaration.name} has raised {error!r:.80}")
                failure.__cause__ = error
                execution = Execution(failure, b"")
            execution.writes = _joined([*batches, execution.writes])
            return execution

    def _attempt(self, change: bytes, context: Context, attempts: Attempts) -> Execution | None:
        """Run a call once, and commit it. Return None if it must run again with savepoints."""
        version = context.version or 1
        with closing(Transaction(self.replica, version, context.level, attempts)) as transaction:
            outcome = self._outcome(transaction, change, context)
            refusal = transaction.checkout.refusal or transaction.failure
            if refusal or isinstance(outcome, MemoryError | StateFailedError):
                return Execution(refusal or outcome, b"")
            if attempts.failed:
                return None
            try:
                self._declaration.check_class_variables()
                is_undone = transaction.is_atomic and isinstance(outcome, Exception)
                batch = b"" if is_undone else transaction.batch()
            except Exception as error:
                return Execution(error, b"")
        try:
            self._commit(batch, version)
        except (Refusal, TypeError) as error:  # only an index raises, before any cell changes
            outcome, is_undone = error, True
        if not is_undone:
            return Execution(outcome, batch, transaction.settled)
        if isinstance(outcome, Refusal) and transaction.own_item:
            return Execution(outcome, self._discard(transaction), [transaction.own_item])
        return Execution(outcome, b"")

    def _outcome(
        self, transaction: Transaction, change: bytes, context: Context
    ) -> bytes | Exception:
        """Run the application's code, and encode its result."""
        machine = transaction.machine
        try:
            decoded = self._codec.decode_change(change)  # each attempt gets its own arguments
            base.set_context(machine, context)
            if self._has_own_apply:
                return self._encode_result(without_views(machine.apply(decoded, context)))
            try:
                method, (args, named) = base.resolve(machine, decoded, level=context.level)
            except base.BIND_ERRORS as error:
                raise base.invalid_call(machine, error) from None
            transaction.name = decoded[0]

            def encode(result: Any) -> bytes:
                converted = method.convert_return_value(
                    result, context.level, is_atomic=transaction.is_atomic
                )
                return self._encode_result(converted)

            return self._without_views(method.function(*args, **named), encode)
        except Exception as error:
            detach(error)
            return error

    def _without_views(self, result: Any, encode: Callable[[Any], bytes]) -> bytes:
        """Encode a result. The state's records rarely hold a view, so they are searched last."""
        try:
            return encode(without_views(result, self._declaration.classes))
        except TypeError:
            return encode(without_views(result))

    def _discard(self, failed: Transaction) -> bytes:
        """Remove the item for which the method of an outbox has raised ``Refusal``."""
        assert failed.own_item
        attribute, key = failed.own_item
        with closing(Transaction(self.replica, failed.version, failed.level, Attempts())) as other:
            del other.open(attribute)[key]
            batch = other.batch()
        self._commit(batch)
        return batch

    def _take_over(self, version: int) -> list[bytes]:
        """Commit and return the batches that must precede this class's calls."""
        batches = []
        if self._ready_version != version:
            for batch in take_over(self.replica, version):
                self._commit(batch)
                batches.append(batch)
            self._ready_version = version
            # The machine's own initial values are stored now, and may be large.
            self._initial.update(base.attributes_of(type(self.state)).initial)
        return batches

    def erase_retired(self, version: int, retired_by_all: Collection[str]) -> bytes | None:
        """Erase some of the data that the class retires, and return the writes, which may be empty.

        Return None if nothing is left, or unless all members retire all of that too.

        Raises:
            UnreadableError: a value has another field that this class lacks, and does not retire.
        """
        with self.lock:
            is_agreed = set(self._description.layout.retired) <= set(retired_by_all)
            if not is_agreed or self.replica.binding.conflict:
                return None
            if batches := self._take_over(version):
                return _joined(batches)
            if self.replica.is_erased:
                self._erasure = None
                return None
            erasure = self._erasure or erase(self.replica, version)
            self._erasure = None  # a generator that has raised cannot continue
            batch = next(erasure)
            self._commit(batch)
            self._erasure = erasure
            return _joined([batch])

    # -- writes

    def apply(self, writes: bytes) -> None:
        """Apply the writes of a call that another member has run.

        Raises:
            DivergedError: a delta or a deletion does not fit this member's cells.
        """
        if writes:
            with self.lock:
                self._ready_version = self._erasure = None
                for batch in unpack(writes):
                    self._commit(batch)

    def _commit(self, batch: bytes, version: int = 0) -> None:
        """Apply a batch. With the version of a call, refuse one that breaks an index."""
        if batch:
            changes = self.replica.decode(batch)
            self.replica.commit(changes, version)
            self._queries.follow(changes)

    # -- queries

    def read(self, function: Callable[[Any], Any]) -> Any:
        """Run a query, and return a copy of its result.

        Raises:
            InvalidChangeError: the query has changed the state, which had no effect.
        """
        with self.lock:
            return self._queries.run(function, copy_of_result)

    def read_encoded(self, function: Callable[[Any], Any]) -> bytes:
        """Like ``read``, but encode the result for a client."""
        with self.lock:
            return self._queries.run(
                function, lambda result, _: self._without_views(result, self._encode_result)
            )

    def sweep(self) -> None:
        """Free the decoded values that nothing has used since the last sweep."""
        with self.lock:
            self._queries.sweep()
            self.replica.source.cache.sweep(is_forced=True)

    # -- the whole state

    @property
    def digest(self) -> int:
        """A checksum of the state. It is equal on all members that have applied the same writes."""
        return self.replica.store.digest

    @property
    def gap(self) -> str:
        """A part that a later version of the class has added, and that this one lacks; or "".

        This class would have to refuse the calls that use it, so it should not become master.
        """
        return self.replica.binding.conflict or self.replica.binding.gap

    def check(self) -> None:
        """Raise ``ReplayError`` if a member with this class must not start on the present data."""
        with self.lock:
            if problem := problem_of(self.replica):
                raise ReplayError(problem)

    def snapshot(self) -> Iterator[bytes]:
        """Copy the dicts of cells now, and return chunks that any thread can take later."""
        with self.lock:
            return snapshot_of(self.replica.store, self.replica.binding.keys)

    def install(self, snapshot: Readable) -> None:
        """Replace the state by a snapshot, which any version of the class may have written.

        Raises:
            SnapshotError: the snapshot is corrupt. The state has not changed.
        """
        frames = frames_in(snapshot)
        loader = Loader(next(frames))
        first_rows = loader.add_own_sections(frames, self.replica.binding.keys)
        replica = self._new_replica(loader.store)
        loader.add(chain(first_rows, frames), replica.binding.keys)
        loader.finish()
        for table in self._declaration.indexes:
            replica.indexes.of(table)
        with self.lock:
            self._use(replica)


def _joined(batches: list[bytes]) -> bytes:
    """Return the writes that consist of some batches."""
    return pack([each for each in batches if each]) if any(batches) else b""
