"""The state machine of a store: a ``State`` like any user's.

Nobody's clock is looked at here. A lease ends because a change says so (``RevokeLease``); who
proposes that, and when, is ``leases``'s business.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

import msgspec

from clusterconsensus.state import Context, Readable
from clusterconsensus.store.errors import (
    InvalidOperationError,
    KeyNotFoundError,
    LeaseExistsError,
    LeaseNotFoundError,
)
from clusterconsensus.store.keyspace import Keyspace, Revision
from clusterconsensus.store.operations import (
    Announce,
    Change,
    Compact,
    Delete,
    DeleteResult,
    Done,
    Event,
    Follow,
    GrantLease,
    KeyValue,
    LeaseResult,
    Operation,
    OperationResult,
    Put,
    PutResult,
    Question,
    Range,
    RenewLease,
    Result,
    RevokeLease,
    Transaction,
    TransactionResult,
)
from clusterconsensus.store.sorted_map import SortedMap
from clusterconsensus.store.validation import (
    MAX_OPERATIONS,
    changes_something,
    check,
    check_question,
    end_of,
)
from clusterconsensus.store.watch import WatchHub

SNAPSHOT_FORMAT = 1

PIECE_ENTRIES = 256
"""Entries in one piece of a snapshot; while a piece is made the interpreter does nothing else."""

MAX_FOLLOW_SECONDS = 60.0
"""How long a question for what changes may wait."""


class Lease:
    """A lease and the keys that hang on it."""

    __slots__ = ("id", "keys", "renewals", "ttl")

    def __init__(self, id: int, ttl: int, renewals: int = 0) -> None:
        self.id = id
        self.ttl = ttl
        self.renewals = renewals
        self.keys: set[bytes] = set()


class _Head(msgspec.Struct, frozen=True, array_like=True):
    """How a snapshot begins. Leases are ``(id, ttl, renewals)``, addresses by member."""

    format: int
    revision: int
    compacted: int
    leases: list[tuple[int, int, int]]
    addresses: dict[str, tuple[str, ...]] = {}  # msgspec copies it


_encode = msgspec.msgpack.Encoder().encode
_decode_head = msgspec.msgpack.Decoder(_Head).decode
_decode_history = msgspec.msgpack.Decoder(list[tuple[int, tuple[Event, ...]]]).decode
_decode_keys = msgspec.msgpack.Decoder(list[KeyValue]).decode


class StoreState:
    """Keys, leases, and what they were lately."""

    def __init__(self) -> None:
        self.space = Keyspace()
        self.leases: dict[int, Lease] = {}
        self.addresses: dict[str, tuple[str, ...]] = {}
        """Where members answer clients, by their ids."""
        self.watches = WatchHub(lambda: self.space)
        self.on_lease: Callable[[int], None] = lambda id: None
        """Hears each lease that is granted, renewed or ended, on the member where this state
        lives."""
        self._do: dict[type[Change], Callable[..., Result]] = {
            Put: self._one_put,
            Delete: self._one_delete,
            Transaction: self._transaction,
            Compact: self._compact,
            GrantLease: self._grant,
            RenewLease: self._renew,
            RevokeLease: self._revoke,
            Announce: self._announce,
        }

    # -- changes

    def apply(self, change: Change, context: Context) -> Result:
        """Apply one change, or refuse it as a whole.

        Raises:
            StoreError: it says why; nothing was altered.
        """
        check(change)
        return self._do[type(change)](change)

    def _commit(self) -> int:
        made = self.space.commit()
        if made is not None:
            self.watches.on_revision(made)
        return self.space.revision

    def _one_put(self, change: Put) -> PutResult:
        self._check_lease(change)  # first, unlike in a transaction: as etcd does
        if change.ignore_value or change.ignore_lease:
            self._check_put(change)
        result = self._put(change)
        self._commit()
        return result

    def _one_delete(self, change: Delete) -> OperationResult:
        result = self._perform(change, None)
        self._commit()
        return result

    def _transaction(self, change: Transaction) -> TransactionResult:
        plan = self._choose(change)
        self._check_puts(plan, [])
        self._check_ranges(plan)
        succeeded, responses = self._perform_plan(plan)
        return TransactionResult(self._commit(), succeeded, responses)

    def _compact(self, change: Compact) -> Done:
        self.space.compact(change.revision)
        return Done(self.space.revision)

    # -- transactions: choose, check, perform

    def _choose(self, transaction: Transaction) -> _Plan:
        """Which branches are to be done, as the store is before any of it."""
        succeeded = all(map(self.space.holds, transaction.compare))
        branch = transaction.success if succeeded else transaction.failure
        plans = [self._choose(each) if type(each) is Transaction else None for each in branch]
        return _Plan(succeeded, branch, plans)

    def _check_puts(self, plan: _Plan, cleared: list[bytes]) -> None:
        """Check each put as it will find the store; everything from a key in ``cleared`` on is gone
        by then."""
        for operation, nested in zip(plan.branch, plan.nested, strict=True):
            if nested is not None:
                self._check_puts(nested, cleared)
            elif isinstance(operation, Put):
                self._check_put(operation, cleared)
            elif isinstance(operation, Delete) and operation.range_end == b"\0":
                cleared.append(operation.key)

    def _check_put(self, operation: Put, cleared: Sequence[bytes] = ()) -> None:
        keeps = operation.ignore_value or operation.ignore_lease
        if keeps and (
            self.space.keys.get(operation.key) is None
            or any(operation.key >= first for first in cleared)
        ):
            raise KeyNotFoundError(f"there is no key {operation.key!r}")
        self._check_lease(operation)

    def _check_lease(self, operation: Put) -> None:
        if operation.lease and operation.lease not in self.leases:
            raise LeaseNotFoundError(f"there is no lease {operation.lease}")

    def _check_ranges(self, plan: _Plan) -> None:
        for operation, nested in zip(plan.branch, plan.nested, strict=True):
            if nested is not None:
                self._check_ranges(nested)
            elif isinstance(operation, Range):
                self.space.check_revision(operation.revision)

    def _perform_plan(self, plan: _Plan) -> tuple[bool, tuple[OperationResult, ...]]:
        responses = tuple(map(self._perform, plan.branch, plan.nested))
        return plan.succeeded, responses

    def _perform(self, operation: Operation, nested: _Plan | None) -> OperationResult:
        space = self.space
        if isinstance(operation, Put):
            return self._put(operation)
        if isinstance(operation, Delete):
            found = space.delete(*end_of(operation))
            for kv in found:
                if kv.lease:
                    self.leases[kv.lease].keys.discard(kv.key)
            previous = tuple(found) if operation.want_previous else ()
            return DeleteResult(space.current, len(found), previous)
        if isinstance(operation, Range):
            return space.range(operation)
        assert nested is not None
        succeeded, responses = self._perform_plan(nested)
        return TransactionResult(space.current, succeeded, responses)

    def _put(self, operation: Put) -> PutResult:
        space, key = self.space, operation.key
        value, lease = operation.value, operation.lease
        before: KeyValue | None = None
        if operation.ignore_value or operation.ignore_lease:
            before = space.keys.get(key)
            assert before is not None  # _check has seen to it, and no key is changed twice
            value = before.value if operation.ignore_value else value
            lease = before.lease if operation.ignore_lease else lease
        before = space.put(key, value, lease)
        if before is not None and before.lease != lease and before.lease:
            self.leases[before.lease].keys.discard(key)
        if lease:
            self.leases[lease].keys.add(key)
        return PutResult(space.current, before if operation.want_previous else None)

    # -- leases

    def _grant(self, change: GrantLease) -> LeaseResult:
        if change.id in self.leases:
            raise LeaseExistsError(f"there is a lease {change.id} already")
        self.leases[change.id] = Lease(change.id, change.ttl)
        self.on_lease(change.id)
        return LeaseResult(self.space.revision, change.id, change.ttl)

    def _renew(self, change: RenewLease) -> LeaseResult:
        lease = self.leases.get(change.id)
        if lease is None:
            return LeaseResult(self.space.revision, change.id)
        lease.renewals += 1
        self.on_lease(change.id)
        return LeaseResult(self.space.revision, change.id, lease.ttl)

    def _revoke(self, change: RevokeLease) -> LeaseResult:
        lease = self.leases.get(change.id)
        if lease is None:
            if change.renewals is None:
                raise LeaseNotFoundError(f"there is no lease {change.id}")
            return LeaseResult(self.space.revision, change.id)
        if change.renewals is not None and change.renewals != lease.renewals:
            return LeaseResult(self.space.revision, change.id, lease.ttl)
        del self.leases[change.id]
        for key in sorted(lease.keys):
            self.space.delete(key, key + b"\0")
        self._commit()
        self.on_lease(change.id)
        return LeaseResult(self.space.revision, change.id)

    def _announce(self, change: Announce) -> Done:
        self.addresses[change.member] = change.addresses
        return Done(self.space.revision)

    # -- questions

    def look(self, transaction: Transaction) -> TransactionResult:
        """Answer a transaction that changes nothing.

        Raises:
            InvalidOperationError: it would change something.
            StoreError: as ``apply``.
        """
        check(transaction)
        if changes_something(transaction):
            raise InvalidOperationError("a transaction that changes something goes through the log")
        plan = self._choose(transaction)
        self._check_ranges(plan)
        succeeded, responses = self._perform_plan(plan)
        return TransactionResult(self.space.revision, succeeded, responses)

    def query(self, question: Any) -> Any:
        """Answer questions from outside: a ``Range`` or a ``Follow``, as what it is or as plain
        data, or a list of several ranges, which are answered as at one instant."""
        if isinstance(question, list | tuple) and not (question and isinstance(question[0], str)):
            if len(question) > MAX_OPERATIONS:
                raise InvalidOperationError(
                    f"{len(question)} questions at once exceed the limit of {MAX_OPERATIONS}"
                )
            return [self.query(each) for each in question]
        if not isinstance(question, Range | Follow):
            try:
                question = msgspec.convert(question, Question)
            except msgspec.ValidationError as error:
                raise InvalidOperationError(
                    f"a store does not know this question: {error}"
                ) from None
        check_question(question)
        if isinstance(question, Range):
            return self.space.range(question)
        watch = self.watches.open(*end_of(question), question.revision)
        return watch.gather(min(question.seconds, MAX_FOLLOW_SECONDS))

    # -- snapshots

    def snapshot(self) -> Iterator[bytes]:
        """Everything, in pieces; only small things are copied at once."""
        space = self.space
        leases = [(held.id, held.ttl, held.renewals) for held in self.leases.values()]
        addresses = self.addresses.copy()
        head = _Head(SNAPSHOT_FORMAT, space.revision, space.compacted, leases, addresses)
        return _pieces(head, list(space.history), space.keys.copy())

    def install(self, snapshot: Readable) -> None:
        """Become what a snapshot holds."""
        head = _decode_head(_read_piece(snapshot))
        if head.format != SNAPSHOT_FORMAT:
            raise ValueError(f"a store's snapshot of the format {head.format} is not known here")
        space = Keyspace()
        space.revision, space.compacted = head.revision, head.compacted
        leases = {id: Lease(id, ttl, renewals) for id, ttl, renewals in head.leases}
        while piece := _read_piece(snapshot):
            for made in _decode_history(piece):
                space.remember(made)

        def keys() -> Iterator[tuple[bytes, KeyValue]]:
            while piece := _read_piece(snapshot):
                for kv in _decode_keys(piece):
                    if kv.lease:
                        leases[kv.lease].keys.add(kv.key)
                    yield kv.key, kv

        space.keys = SortedMap(keys())
        self.space, self.leases, self.addresses = space, leases, head.addresses
        self.watches.on_installed()


class _Plan:
    """What of a transaction is to be done."""

    __slots__ = ("branch", "nested", "succeeded")

    def __init__(
        self, succeeded: bool, branch: tuple[Operation, ...], nested: list[_Plan | None]
    ) -> None:
        self.succeeded = succeeded
        self.branch = branch
        self.nested = nested


def _pieces(head: _Head, history: list[Revision], keys: SortedMap[KeyValue]) -> Iterator[bytes]:
    """Length-prefixed pieces: the head, the history, an empty one, the keys, an empty one."""
    yield _framed(_encode(head))
    for part in (history, keys.values()):
        yield from map(_framed, map(_encode, _in_parts(part)))
        yield _framed(b"")


def _in_parts(entries: Iterable[object]) -> Iterator[list[object]]:
    entries = iter(entries)
    while part := list(islice(entries, PIECE_ENTRIES)):
        yield part


def _framed(piece: bytes) -> bytes:
    return struct.pack(">I", len(piece)) + piece


def _read_piece(snapshot: Readable) -> bytes:
    head = snapshot.read(4)
    if len(head) < 4:
        raise ValueError("a store's snapshot ends in the middle")
    size: int = struct.unpack(">I", head)[0]
    piece = snapshot.read(size) if size else b""
    if len(piece) < size:
        raise ValueError("a store's snapshot ends in the middle")
    return piece
