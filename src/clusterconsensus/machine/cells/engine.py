"""One member's state of a ``Machine``: it applies writes, and runs queries."""

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain
from threading import RLock
from typing import Any, cast

import msgspec

from clusterconsensus.codec import MsgpackCodec, result_encoder
from clusterconsensus.errors import ReplayError, SettingsError
from clusterconsensus.machine import base
from clusterconsensus.machine.base import Machine
from clusterconsensus.machine.cells.deploys.inspection import problem_of
from clusterconsensus.machine.cells.layouts.description import Description
from clusterconsensus.machine.cells.runner import Execution, Runner, encoded
from clusterconsensus.machine.cells.sessions.checkout import Checkout
from clusterconsensus.machine.cells.sessions.declaration import declaration_of
from clusterconsensus.machine.cells.sessions.queries import Queries
from clusterconsensus.machine.cells.sessions.released import Released
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.sessions.state import LiveState
from clusterconsensus.machine.cells.stored.snapshots import (
    Loader,
    checked_digest,
    frames_in,
    snapshot_of,
)
from clusterconsensus.machine.cells.stored.store import ATTRIBUTES, Store
from clusterconsensus.machine.protection.result_copy import copy_of_result
from clusterconsensus.state import Codec, Context, Readable

_batches_in = msgspec.msgpack.Decoder(list[memoryview]).decode
"""It copies nothing. If applying writes took more memory than computing them, a master could log
a record that no member can ever apply."""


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
        self.state = machine
        self.lock = RLock()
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
        self._runner: Runner | None = None

    def release(self) -> None:
        """Give the machine the present data as its own attributes, when it is next used."""
        with self.lock:
            Released(self.replica)

    # -- calls

    def fork(self, encode_result: Callable[[Any], bytes]) -> Runner:
        """Return a runner on a copy of the state. Nothing that it does changes this engine."""
        with self.lock:
            return Runner(self.replica.copy(), self._codec.decode_change, encode_result)

    @property
    def runner(self) -> Runner:
        """A runner on the state itself. Hold the ``lock`` while it works."""
        if self._runner is None:
            decode = self._codec.decode_change
            follow = self._queries.follow
            self._runner = Runner(self.replica, decode, self._encode_result, follow)
        return self._runner

    def execute(self, change: bytes, context: Context) -> Execution:
        """Run an encoded call, and apply its writes here."""
        with self.lock:
            return self.runner.execute(change, context)

    def erase_retired(self, version: int, retired_by_all: Collection[str]) -> bytes | None:
        """Run ``Runner.erase_retired`` on the state itself."""
        with self.lock:
            return self.runner.erase_retired(version, retired_by_all)

    def apply(self, writes: bytes) -> None:
        """Apply the writes of a call that has run on a fork, or on another engine.

        Raises:
            DivergedError: a delta or a deletion does not fit this member's cells.
        """
        if writes:
            with self.lock:
                self._runner = None  # another class may have taken the store over
                for batch in _batches_in(writes):
                    changes = self.replica.decode(batch)
                    self.replica.commit(changes)
                    self._queries.follow(changes)

    def apply_to_copy(self, writes: Iterable[bytes]) -> Replica:
        """Return a copy of the state with some writes, for ``replace``. Readers go on meanwhile."""
        with self.lock:
            copy = self.replica.copy()
        for each in filter(None, writes):
            for batch in _batches_in(each):
                copy.commit(copy.decode(batch))
        copy.build_indexes()  # another class may have taken over, which can discard them
        return copy

    def replace(self, old: Replica, new: Replica) -> None:
        """Use another replica, unless a snapshot has replaced the one that it stems from."""
        with self.lock:
            if self.replica is old:
                self._use(new)

    # -- queries

    def read(self, function: Callable[[Any], Any]) -> Any:
        """Run a query, and return a copy of its result.

        Raises:
            InvalidChangeError: the query has changed the state, which had no effect.
        """
        with self.lock:
            return self._queries.run(function, copy_of_result)

    def borrow[ResultT](self, function: Callable[[Any], ResultT]) -> ResultT:
        """Like ``read``, but the result may have objects of the cache. Do not change those."""
        with self.lock:
            return self._queries.run(function, lambda result, _: cast(ResultT, result))

    def check_item(self, attribute: str, key: object) -> None:
        """Raise ``UnreadableError`` unless a call can load an item. A query may omit fields."""
        with self.lock:
            replica = self.replica
            if replica.binding.gap or replica.binding.may_misfit:
                place = (attribute, key) if replica.has_rows(attribute) else (ATTRIBUTES, attribute)
                Checkout(self._declaration.name, replica.store, replica.source).load(*place)

    def read_encoded(self, function: Callable[[Any], Any]) -> bytes:
        """Like ``read``, but encode the result for a client."""
        with self.lock:
            classes = self._declaration.classes
            return self._queries.run(
                function, lambda result, _: encoded(result, self._encode_result, classes)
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

    def checked_digest(self) -> Iterator[bytes]:
        """Like ``snapshot``, but the chunks have only checksums, computed from the cells."""
        with self.lock:
            return checked_digest(self.replica.store)

    def install(self, snapshot: Readable, *, is_checked: bool = False) -> None:
        """Replace the state by a snapshot, which any version of the class may have written.

        Raises:
            SnapshotError: the snapshot is corrupt. The state has not changed.
            ReplayError: the class fails the ``check``, if that is wanted. Nothing has changed.
        """
        frames = frames_in(snapshot)
        loader = Loader(next(frames))
        first_rows = loader.add_own_sections(frames, self.replica.binding.keys)
        replica = self._new_replica(loader.store)
        loader.add(chain(first_rows, frames), replica.binding.keys)
        loader.finish()
        if is_checked and (problem := problem_of(replica)):
            raise ReplayError(problem)
        replica.build_indexes()
        with self.lock:
            self._use(replica)
