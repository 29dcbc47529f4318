"""Runs calls on a replica, and commits their writes to it."""

from collections.abc import Callable, Collection, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from clusterconsensus.errors import InvalidChangeError, Refusal, StateFailedError
from clusterconsensus.machine import base
from clusterconsensus.machine.base import Machine
from clusterconsensus.machine.cells.deploys.erasure import erase
from clusterconsensus.machine.cells.deploys.takeover import take_over
from clusterconsensus.machine.cells.sessions.calls import Attempts
from clusterconsensus.machine.cells.sessions.costs import Adviser
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.sessions.results import detach, without_views
from clusterconsensus.machine.cells.sessions.transaction import Transaction
from clusterconsensus.machine.cells.stored.sections import CorruptError
from clusterconsensus.machine.cells.stored.store import Changes
from clusterconsensus.machine.cells.stored.trees import pack
from clusterconsensus.machine.cells.values.forms import UnreadableError
from clusterconsensus.machine.methods.method import Arguments, Method
from clusterconsensus.machine.methods.signatures import logged_with
from clusterconsensus.machine.methods.timer_steps import Steps
from clusterconsensus.state import NEWEST, NO_DRAWS, Context, rewind, with_version

OTHER_VERSION = "the master runs another version of the class, so finish or roll back the deploy"


class ErasureError(UnreadableError):
    """A batch of retired data cannot be erased."""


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
    added_again: Collection[tuple[str, Any]] = ()
    """Those of the settled keys that have an item again after this call."""
    steps: Steps | None = None
    """The effects of the timers that it has left due."""


class Runner:
    """The calls on one replica, which nothing else may change meanwhile.

    Arguments:
        decode_change, encode_result: The codec's functions. If one raises, the call fails.
        on_commit: Receives each batch that the replica has committed.
    """

    def __init__(
        self,
        replica: Replica,
        decode_change: Callable[[bytes], Any],
        encode_result: Callable[[Any], bytes],
        on_commit: Callable[[Changes], None] = lambda _: None,
    ) -> None:
        self.replica = replica
        self._declaration = replica.declaration
        self._decode_change = decode_change
        self._encode_result = encode_result
        self._on_commit = on_commit
        self._has_own_apply = replica.declaration.cls.apply is not Machine.apply
        self._ready_version: int | None = None
        """The version for whose calls this class has taken the store over."""
        self._erasure: Iterator[bytes] | None = None
        self.clock: Callable[[], float] = lambda: 0.0
        self.commit_seconds = 0.0
        """The time of all commits by that clock, which other members will need for them too."""
        self.method = ""
        """The method that is running or has run last. It is empty for an invalid call."""
        self._adviser = Adviser(replica)
        self.advice = ""
        """Why the engine's work has made the last call slow, with the remedy, or else ""."""

    def execute(self, change: bytes, context: Context, signatures: bytes = b"") -> Execution:
        """Run an encoded call, and commit its writes.

        ``signatures`` describes the method as the member that has received the call declares it.
        """
        if context.version == NEWEST:
            context = with_version(context, self.replica.description.layout.version)
        self.method = ""
        self.advice = ""
        if conflict := self.replica.binding.conflict:
            return Execution(UnreadableError(conflict), b"")
        batches = self.take_over(context.version or 1)
        attempts = Attempts()
        try:
            while (execution := self._attempt(change, context, signatures, attempts)) is None:
                attempts.begin_next()
                rewind(context, NO_DRAWS)
        except BaseException as error:  # such as SystemExit; the batches must still be logged
            failure = StateFailedError(f"a call of {self._declaration.name} met {error!r:.120}")
            failure.__cause__ = error
            execution = Execution(failure, b"")
        execution.writes = _joined([*batches, execution.writes])
        return execution

    def _attempt(
        self, change: bytes, context: Context, signatures: bytes, attempts: Attempts
    ) -> Execution | None:
        """Run a call once, and commit it. Return None if it must run again with savepoints."""
        version = context.version or 1
        with closing(Transaction(self.replica, version, context.level, attempts)) as transaction:
            outcome = self._outcome(transaction, change, context, signatures)
            refusal = transaction.checkout.refusal or transaction.failure
            if refusal or isinstance(outcome, MemoryError | StateFailedError):
                return Execution(refusal or outcome, b"")
            if attempts.failed:
                return None
            try:
                self._declaration.check_class_variables()
                self.advice = self._adviser.explain(transaction)
                is_undone = transaction.is_atomic and isinstance(outcome, Exception)
                batch = b"" if is_undone else transaction.batch()
                added_again = transaction.added_again() if transaction.settled else ()
            except CorruptError:
                raise
            except Exception as error:
                return Execution(error, b"")
        self.replica.indexes.holder_counts.clear()
        try:
            self._commit(batch, version)
        except (Refusal, TypeError) as error:  # only an index raises, before any cell changes
            outcome = error
            is_undone = True
        if self.replica.indexes.holder_counts:
            self.advice = self._adviser.explain_commit() or self.advice
        if not is_undone:
            settled = transaction.settled
            steps = transaction.steps
            return Execution(outcome, batch, settled, added_again=added_again, steps=steps)
        if isinstance(outcome, Refusal) and transaction.own_item:
            return Execution(outcome, self._discard(transaction), [transaction.own_item])
        return Execution(outcome, b"")

    def _outcome(
        self, transaction: Transaction, change: bytes, context: Context, signatures: bytes
    ) -> bytes | Exception:
        """Run the application's code, and encode its result."""
        machine = transaction.machine
        try:
            decoded = self._decode_change(change)  # each attempt gets its own arguments
            base.set_context(machine, context)
            if self._has_own_apply:
                self.method = "apply"
                return self._encode_result(without_views(machine.apply(decoded, context)))
            method, (args, named) = _bind(machine, decoded, signatures, context.level)
            self.method = transaction.name = decoded[0]

            def encode(result: Any) -> bytes:
                converted = method.convert_return_value(
                    result, context.level, is_atomic=transaction.is_atomic
                )
                return self._encode_result(converted)

            return encoded(method.function(*args, **named), encode, self._declaration.classes)
        except Exception as error:
            detach(error)
            return error

    def _discard(self, failed: Transaction) -> bytes:
        """Remove the item for which the method of an outbox has raised ``Refusal``."""
        assert failed.own_item
        attribute, key = failed.own_item
        with closing(Transaction(self.replica, failed.version, failed.level, Attempts())) as other:
            del other.outbox(attribute)[key]
            batch = other.batch()
        self._commit(batch)
        return batch

    def take_over(self, version: int) -> list[bytes]:
        """Commit and return the batches that must precede this class's calls."""
        batches = []
        if self._ready_version != version:
            for batch in take_over(self.replica, version):
                self._commit(batch)
                batches.append(batch)
            self._ready_version = version
            # The machine's own initial values are stored now, and may be large.
            self.replica.initial.update(base.attributes_of(self._declaration.cls).initial)
        return batches

    def erase_retired(self, version: int, retired_by_all: Collection[str]) -> bytes | None:
        """Erase some of the data that the class retires, and return the writes, which may be empty.

        Return None if nothing is left, or unless all members retire all of that too.

        Raises:
            ErasureError: a value cannot be read, or stored again. Nothing has changed.
        """
        is_agreed = set(self.replica.description.layout.retired) <= set(retired_by_all)
        if not is_agreed or self.replica.binding.conflict:
            return None
        if batches := self.take_over(version):
            return _joined(batches)
        if self.replica.is_erased:
            self._erasure = None
            return None
        erasure = self._erasure or erase(self.replica, version)
        self._erasure = None  # a generator that has raised cannot continue
        try:
            batch = next(erasure)
        except (TypeError, ValueError, MemoryError) as error:
            raise ErasureError(str(error) or type(error).__name__) from error
        self._commit(batch)
        self._erasure = erasure
        return _joined([batch])

    def _commit(self, batch: bytes, version: int = 0) -> None:
        """Apply a batch. With the version of a call, refuse one that breaks an index."""
        if batch:
            began = self.clock()
            changes = self.replica.decode(batch)
            self.replica.commit(changes, version)
            self.commit_seconds += self.clock() - began
            self._on_commit(changes)


def _bind(machine: Machine, change: Any, signatures: bytes, level: int) -> tuple[Method, Arguments]:
    """Return the method of a call and its arguments, or raise ``InvalidChangeError``."""
    logged = logged_with(change, signatures)
    try:
        return base.resolve(machine, change, logged, level=level)
    except base.BIND_ERRORS as error:
        if logged.signature:  # the member that has received the call found it valid
            name = type(machine).__name__
            raise InvalidChangeError(
                f"invalid call of {name}: {OTHER_VERSION} first: {error}"
            ) from None
        raise base.invalid_call(machine, error) from None


def encoded(result: Any, encode: Callable[[Any], bytes], classes: Collection[type]) -> bytes:
    """Encode a result. The state's ``classes`` rarely hold a view, so they are searched last."""
    try:
        return encode(without_views(result, classes))
    except TypeError:
        return encode(without_views(result))


def _joined(batches: list[bytes]) -> bytes:
    """Return the writes that consist of some batches."""
    return pack([each for each in batches if each]) if any(batches) else b""
