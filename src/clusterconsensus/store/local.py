"""Stores whose member runs in the calling process."""

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from os import PathLike
from typing import Any, Literal

from clusterconsensus.errors import (
    ApplyError,
    ConsensusError,
    DivergedError,
    OutcomeUnknownError,
    OverloadedError,
    ParticipantClosedError,
    ReadFailedError,
    SettingsError,
)
from clusterconsensus.participant import Participant
from clusterconsensus.participant.validation import check_member, listed
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.runtime.status import EventHandler
from clusterconsensus.settings import Settings
from clusterconsensus.store.base_store import BaseStore, Consistency, WatchStream
from clusterconsensus.store.caller.arguments import request_timeout
from clusterconsensus.store.member.housekeeping import HistoryRetention, Housekeeping
from clusterconsensus.store.member.inspector import Inspector
from clusterconsensus.store.member.pacing import ReadPacer, wait_for_reader
from clusterconsensus.store.member.service import StoreService
from clusterconsensus.store.member.staleness import BoundedStalenessWatch
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.member.time_of_day import time_of_day
from clusterconsensus.store.member.watch import Watch
from clusterconsensus.store.model.codec import StoreCodec
from clusterconsensus.store.model.errors import BatchLimitError, refusal
from clusterconsensus.store.model.keys import Text, key_bounds
from clusterconsensus.store.model.limits import MAX_INTEGER
from clusterconsensus.store.model.operations import (
    Announce,
    Change,
    Range,
    RangeResult,
    Result,
    SetQuota,
    TimeLeft,
)
from clusterconsensus.store.model.validation import check, check_question
from clusterconsensus.transport.base import Transport
from clusterconsensus.transport.tcp.transport import default_transport
from clusterconsensus.transport.tls import Tls
from clusterconsensus.util.affinity import LoopAffinity
from clusterconsensus.util.clock import boot_seconds

ANNOUNCE_RETRY_SECONDS = 1.0


class StoreOnParticipant(BaseStore):
    """A store on a participant that the application creates itself.

    The participant's state must be a ``StoreState`` and its codec a ``StoreCodec``. Start the store
    after the participant, and close it before the participant.

    Arguments:
        participant: The member.
        state: The participant's state.
        window: How much history the cluster keeps. Use the same value on all members.
        clock: Returns monotonic seconds.
        quota_bytes: The size limit of the store; see ``Store``.
    """

    def __init__(
        self,
        participant: Participant[Any],
        state: StoreState,
        window: HistoryRetention | None = None,
        clock: Callable[[], float] = boot_seconds,
        *,
        quota_bytes: int | None = None,
    ) -> None:
        is_valid_quota = type(quota_bytes) is int and 0 < quota_bytes <= MAX_INTEGER
        if quota_bytes is not None and not is_valid_quota:
            raise SettingsError(
                f"quota_bytes must be an integer from 1 to 2**63 - 1, got {quota_bytes!r:.80}"
            )
        super().__init__()
        self.participant = participant
        self.state = state
        state.may_have_expired_keys = True
        self._reads = ReadPacer(participant, state)
        # Let the participant answer the admin listener's listings and external clients' requests.
        participant.client_access.listings = Inspector(
            state, self.lease_seconds_left, lambda: self.internals.wall_clock()
        )
        participant.client_access.service = StoreService(participant, state, self._reads)
        self._clock = clock
        # A test can move time forward to expire leases; ``clock_waits`` counts the skipped seconds.
        # Look it up now, because a test store replaces ``self.internals`` later.
        clock_waits = self.internals.clock_waits
        self._housekeeping = Housekeeping(
            state,
            propose=self.change,
            is_master=lambda: participant.is_master,
            clock=lambda: clock() + clock_waits.skipped,
            retention=window or HistoryRetention(),
            quota_bytes=quota_bytes,
            time_of_day=lambda: time_of_day(participant.client_access.driver()),
        )
        self._running: list[asyncio.Task[None]] = []
        """The background tasks that ``start`` has created."""
        self._affinity: LoopAffinity | None = None
        self._divergence_error: DivergedError | None = None
        """The error with which the member's copy was last found to differ from the others'."""
        self._has_formed = True
        """False while calls without a timeout must wait for a new cluster to form. Only
        ``LocalStore``, which starts its own participant, sets it to False.
        """
        self._quota_bytes = quota_bytes
        self._setting_quota = asyncio.Lock()
        self._acknowledged_revision = 0
        """The highest revision in the result of a change that this store has submitted."""
        self._client_addresses: tuple[str, ...] = ()
        self._addresses_changed = asyncio.Event()

    def __repr__(self) -> str:
        member = self.participant.member.id
        cluster = self.participant.cluster
        return f"<{type(self).__name__} {member!r} of cluster {cluster!r}>"

    async def start(self) -> None:
        """Start the background tasks that expire leases and compact the history."""
        self._affinity = LoopAffinity(
            f"the store of member {self.participant.member.id!r}",
            "clusterconsensus.sync.Store, whose calls may come from any thread",
        )
        self.internals.reopen()
        self._running = [
            asyncio.create_task(self._housekeeping.run(), name="store housekeeping"),
            asyncio.create_task(self._follow_member(), name="store member events"),
            asyncio.create_task(self._announce(), name="store announcing"),
        ]
        if self.participant.client_access.term():
            opening = self._reads.restart_gate.open()
            self._running.append(asyncio.create_task(opening, name="store restart gate"))
        else:  # this member has never known a master
            self.state.may_have_expired_keys = False

    async def aclose(self) -> None:
        """Release the locks and leases of this store, and end its watches.

        Raises:
            WrongLoopError: the store was started in another event loop; nothing was done.
        """
        self._check_loop()
        try:
            await self.settle()  # lets jobs finish, and releases the leases
        finally:
            # Even if releasing was cancelled or has failed, refuse new leases and stop the tasks.
            self.internals.keeper.is_closing = True
            for task in self._running:
                task.cancel()
            self.state.watches.close(ParticipantClosedError("the store is closed"))
        await asyncio.gather(*self._running, return_exceptions=True)

    def _check_loop(self) -> None:
        if self._affinity is not None:
            self._affinity.check()

    async def _follow_member(self) -> None:
        """Notify housekeeping of changes of master, and end the watches if the member fails."""
        try:
            async with contextlib.aclosing(self.participant.events()) as events:
                # Each pass checks the member, and then waits for its next event of any kind.
                while True:
                    self._housekeeping.on_master_changed()
                    # The read only tests the member: it raises if the member has diverged, was
                    # removed or has stopped. A mere failure to read is temporary.
                    try:
                        with contextlib.suppress(ReadFailedError):
                            await self.participant.read(lambda _: None, consistency="local")
                    except DivergedError as error:
                        # The open watches fail, and so do new ones until the member is repaired.
                        self._divergence_error = error
                        self.state.watches.fail_all(error)
                    await anext(events, None)
        except ConsensusError as error:
            self.state.watches.close(error)

    @property
    def client_addresses(self) -> tuple[str, ...]:
        """Where this member serves clients. Assigning announces the addresses to all members."""
        return self._client_addresses

    @client_addresses.setter
    def client_addresses(self, addresses: Sequence[str]) -> None:
        check(Announce(self.participant.member.id, tuple(addresses)))
        if tuple(addresses) != self._client_addresses:
            self._client_addresses = tuple(addresses)
            self._addresses_changed.set()

    async def _announce(self) -> None:
        """Publish this member's client addresses whenever they change. Runs until cancelled."""
        member_id = self.participant.member.id
        while await self._addresses_changed.wait():
            self._addresses_changed.clear()
            try:
                published = await self.participant.read(
                    lambda _: self.state.addresses.get(member_id, ())
                )
                if published != self._client_addresses:
                    await self.change(Announce(member_id, self._client_addresses))
            except ConsensusError:
                # Try again after the pause.
                self._addresses_changed.set()
                await asyncio.sleep(ANNOUNCE_RETRY_SECONDS)

    def lease_seconds_left(self, id: int) -> float:
        """Return how long a lease lasts without another renewal, as far as this member knows."""
        return self._housekeeping.leases.seconds_left(id)

    @property
    def known_revision(self) -> int:
        """The highest revision that a caller on this member has seen.

        The master can apply and acknowledge a change before this member has applied it.
        """
        return max(self._acknowledged_revision, self.state.space.revision)

    # -- requests

    def now(self) -> float:
        return self._clock()

    async def _until_formed(self) -> None:
        """Wait until a new cluster has a master, and set its quota before the first write.

        A new cluster needs all of its members once. Operators start them one by one, so this waits
        indefinitely, while the log names the missing members.
        """
        await self.participant.wait_for_master()
        if self._quota_bytes:
            # Housekeeping sets it too, but the first write must not overtake that.
            async with self._setting_quota:
                # Concurrent first calls wait for the lock, and only the first sets the quota.
                if not self._has_formed:
                    with contextlib.suppress(ConsensusError):
                        # This brings the local copy up to date for the test below.
                        await self.participant.ping_master()
                        if self.state.space.revision == 1:  # no key has been written yet
                            await self.participant.submit(SetQuota(self._quota_bytes))
        self._has_formed = True

    async def change(self, change: Change, *, timeout: float | None = None) -> Result:
        """Apply a change, at most once. If its batch was too expensive, submit it again.

        Raises:
            StoreError: the store rejected the change; it had no effect.
        """
        check(change)
        timeout = request_timeout(timeout)
        # In a new cluster, a call without a timeout waits until all members have started.
        if not self._has_formed and timeout is None:
            await self._until_formed()
        if self.state.may_have_expired_keys:
            timeout = await self._reads.restart_gate.before_changes([change], timeout)
        started = self._clock()
        # The etcd front end sets this hook, to delay a change until its client has read the earlier
        # results.
        if (wait_until_read := wait_for_reader.get()) is not None:
            await wait_until_read(change)
        try:
            return self._acknowledged(await self.participant.submit(change, timeout=timeout))
        except ApplyError as error:
            # ``refusal`` unwraps the store's own error. ``BatchLimitError`` means that other
            # changes used up the work allowed for one batch. This one had no effect, so retry it.
            if not isinstance(refusal(error), BatchLimitError):
                # Unwrap it again: a local variable for the raised error would form a reference
                # cycle with its traceback, and keep the change in memory.
                raise refusal(error) from None
        return await self._resubmit(change, started, timeout)

    async def _resubmit(self, change: Change, started: float, timeout: float | None) -> Result:
        """Submit a change again until it fits into a batch's cost limit, and return its result.

        A ``BatchLimitError`` means that the change had no effect, so repeating it is safe. Any
        other error is raised. ``timeout`` counts from ``started``, and ends in ``OverloadedError``.
        """
        if timeout is None:
            timeout = self.participant.settings.submit_timeout_seconds
        while True:
            # The etcd front end sets this hook, to delay a change until its client has read the
            # earlier results.
            if (wait_until_read := wait_for_reader.get()) is not None:
                await wait_until_read(change)
            if (seconds_left := started + timeout - self._clock()) <= 0:
                break
            try:
                result = await self.participant.submit(change, timeout=seconds_left)
                return self._acknowledged(result)
            except ApplyError as error:
                if not isinstance(refusal(error), BatchLimitError):
                    raise refusal(error) from None
        raise OverloadedError(f"the change timed out after {timeout} s and was not applied")

    async def retry(self, error: OutcomeUnknownError, *, timeout: float | None = None) -> Result:
        """Return the result of a change whose outcome was unknown, applying it at most once.

        Raises:
            SessionExpiredError: the outcome can no longer be determined.
            OutcomeUnknownError: the request timed out again.
        """
        timeout = request_timeout(timeout)
        try:
            return self._acknowledged(await self.participant.retry(error, timeout=timeout))
        except ApplyError as failure:
            raise refusal(failure) from None

    def _acknowledged(self, result: Result) -> Result:
        """Note the revision of a result, check whether this member lags, and return the result."""
        applied = self.state.space.revision
        if result.revision > self._acknowledged_revision:
            self._acknowledged_revision = result.revision
        # The master can acknowledge a change before this member has applied it. A member that was
        # lagging is observed too, so that its recovery is noticed.
        if self._acknowledged_revision > applied or self.internals.lag.is_lagging:
            self.internals.lag.observe(self._acknowledged_revision, applied, self._clock())
        return result

    async def ask_all(
        self,
        questions: Sequence[Range],
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> list[RangeResult]:
        """Read several ranges at the same revision, from this member's copy."""
        for query in questions:
            check_question(query)
        timeout = request_timeout(timeout)
        # In a new cluster, a call without a timeout waits until all members have started.
        if not self._has_formed and timeout is None:
            await self._until_formed()
        return await self._reads.read(
            lambda: self.state.read_ranges(questions), questions, timeout, consistency=consistency
        )

    async def _time_left(self, query: TimeLeft, timeout: float | None) -> float | None:
        if not self._has_formed and timeout is None:
            await self._until_formed()
        ranges = [Range(query.key)]
        return await self._reads.read(lambda: self.state.seconds_left(query.key), ranges, timeout)

    def _is_first_waiter(self, key: bytes, token: int) -> bool:
        return self.state.space.first_waiter(key) == (key, token)

    def watch_range(self, question: Range) -> Watch:
        """Watch a range from ``question.revision`` on; 0 means the next revision."""
        self._check_loop()
        check_question(question)
        # "Next" is after every change acknowledged here, even if this member has not applied it
        # yet.
        first_revision = question.revision or self.known_revision + 1
        watch = self.state.watches.open(*key_bounds(question), first_revision)
        # A member whose copy has diverged must not report its events.
        if self._divergence_error is not None and self.participant.status().diverged:
            watch.fail(self._divergence_error)
        return watch

    def watch(
        self,
        key: Text = b"",
        *,
        prefix: bool = False,
        revision: int = 0,
        max_staleness_seconds: float | None = None,
        timeout: float | None = None,
    ) -> WatchStream:
        """Iterate over the revisions that change a key, as ``(revision, events)``.

        Arguments:
            key: The key; empty for all keys.
            prefix: Whether to watch all keys that start with ``key``.
            revision: The first revision to report; by default the next one.
            max_staleness_seconds: How far this member may lag behind the cluster before the watch
                raises. By default a watch on a partitioned member waits until the member is back.
            timeout: Limits the wait on entering a client's watch. That of a member does not wait.

        Raises:
            CompactedError: while iterating: the history no longer has the next revision.
            StaleWatchError: while iterating: this member may be stale. Iterating again continues
                without a gap.
            RemovedError, ParticipantClosedError: while iterating: this member no longer serves.
        """
        watch = super().watch(key, prefix=prefix, revision=revision, timeout=timeout)
        if max_staleness_seconds is None:
            return watch
        assert isinstance(watch, Watch)
        return BoundedStalenessWatch(watch, self.participant, max_staleness_seconds)


class LocalStore(StoreOnParticipant):
    """A store that creates and runs its own member: ``Store`` without the choice of sharing it."""

    def __init__(
        self,
        member: str,
        *,
        members: Mapping[str, str],
        directory: str | PathLike[str],
        cluster: str = "store",
        window: HistoryRetention | None = None,
        quota_bytes: int | None = None,
        tls: Tls | None = None,
        transport: Transport | None = None,
        settings: Settings | None = None,
        event_handler: EventHandler | None = None,
        environment: Environment | None = None,
        directory_timeout: float = 0.0,
        shared: bool | Literal["process"] = False,
    ) -> None:
        # ``Store(shared=True)`` returns a ``SharedStore`` from ``__new__``, and never gets here.
        # So only a subclass of ``Store`` does.
        if shared:
            raise SettingsError("a subclass of Store cannot be shared: derive from SharedStore")
        if tls is not None:
            if transport is not None:
                raise SettingsError(
                    "tls and transport must not be given together; pass tls to the transport"
                )
            own_member, _ = listed(member, members)
            check_member(own_member, None)
            transport = default_transport(own_member.address, tls=tls, settings=settings)
        state = StoreState()
        participant = Participant(
            cluster=cluster,
            member=member,
            members=members,
            state=state,
            directory=directory,
            codec=StoreCodec(),
            transport=transport,
            settings=settings,
            event_handler=event_handler,
            environment=environment,
            directory_timeout=directory_timeout,
        )
        super().__init__(participant, state, window, quota_bytes=quota_bytes)
        self._has_formed = False  # ``start`` finds out whether the cluster exists already

    async def start(self) -> None:
        """Start this member. Returns when it takes part, which may be before there is a master."""
        self.internals.check_use()
        await self.participant.start()
        self._has_formed = bool(self.participant.status().cluster_id)
        await super().start()

    async def aclose(self) -> None:
        """Release the locks and leases of this store, and stop the member cleanly."""
        self._check_loop()
        try:
            await super().aclose()
        finally:
            await self.participant.aclose()
