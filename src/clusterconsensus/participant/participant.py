"""``Participant``: one member's half of the consensus, as an application uses it."""

from __future__ import annotations

import asyncio
import reprlib
from collections.abc import Callable, Mapping, Sequence
from os import PathLike
from types import TracebackType
from typing import Any, Concatenate, Generic, Literal, ParamSpec, Self, TypeVar

from clusterconsensus import machine
from clusterconsensus.affinity import LoopAffinity
from clusterconsensus.codec import MAX_NESTING, MsgpackCodec, NestingError, check_nesting
from clusterconsensus.consensus.divergence import CAUSES
from clusterconsensus.consensus.membership_changes import (
    MAX_PRIORITY,
    WITH_ADDRESS,
    MembershipChange,
)
from clusterconsensus.consensus.messages import Action
from clusterconsensus.consensus.replica_state import OLDEST_LEVEL
from clusterconsensus.consensus.sessions import Request
from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import (
    ConsensusError,
    DirectoryInUseError,
    DivergedError,
    ElectionError,
    InvalidChangeError,
    NoMasterError,
    NotReadyError,
    OutcomeUnknownError,
    ParticipantClosedError,
    RemovedError,
    SessionExpiredError,
    SettingsError,
)
from clusterconsensus.participant.client_access import ClientAccess
from clusterconsensus.participant.client_handler import ParticipantClientHandler
from clusterconsensus.participant.directory_wait import check_directory_timeout, start_when_free
from clusterconsensus.participant.validation import (
    check_address,
    check_member,
    check_name,
    listed,
)
from clusterconsensus.paths import settled
from clusterconsensus.runtime import outcomes
from clusterconsensus.runtime.driver import Driver
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.runtime.events import EventPublisher, EventStream
from clusterconsensus.runtime.monitors.signal_monitor import look_for_handler
from clusterconsensus.runtime.startup import OpenedMember, open_member
from clusterconsensus.runtime.status import EventHandler, SnapshotTaken, Status
from clusterconsensus.runtime.status_report import report
from clusterconsensus.settings import Settings
from clusterconsensus.shared_retry import answer_to
from clusterconsensus.state import Codec, State, check_instance, check_state
from clusterconsensus.transport.base import ServingTransport, Transport
from clusterconsensus.transport.tcp import TcpTransport

StateT = TypeVar("StateT", bound=State)
AnswerT = TypeVar("AnswerT")
P = ParamSpec("P")

_names = reprlib.Repr()
"""Names a change in an error, however large it is."""
_names.maxlist = _names.maxtuple = _names.maxdict = 20
_names.maxstring = _names.maxother = 150

NOT_STARTED = "the participant is not started: use it in 'async with', or await start() first"

CHANGE_OVERHEAD_BYTES = 5
"""What each change of a batch counts beside its own bytes."""


class Participant(Generic[StateT]):
    """One member of a cluster that keeps one state machine identical on all of them.

    Nothing starts before ``async with`` (or ``start``). A directory that has belonged to a cluster
    rejoins it by itself. Members on fresh directories that are given the same ``members`` form a
    cluster as soon as all of them run. Without that list a fresh one waits until ``init_master``
    founds a cluster on it, until it asks a member of one by ``join``, or until a member of one
    calls ``add_participant`` for it.

    Every call that changes something ends in one of three ways: a result; an error whose
    ``outcome`` is *not applied* (safe to try again); an error whose ``outcome`` is *unknown*.

    Arguments:
        cluster: The cluster's name, 1 to 64 of ``A-Z a-z 0-9 . _ -``; equal on all members.
        member: This member: its id, and the address at which the others reach it; with ``members``
            the id will do.
        members: The members that form the cluster, this one among them: the address of each by its
            id, and the same on every host. Once there is a cluster, its members are changed by
            ``add_participant`` and the like, and not by this.
        state: The state machine; see ``State``. Given empty: its content comes from the newest
            snapshot and the log behind it.
        directory: Where the journal lives; made if it is missing; held exclusively.
        transport: How members are reached. By default ``TcpTransport(address)``, which listens
            where the others reach this member.
        settings: Limits and times.
        codec: Encodes changes and results; MessagePack of plain data by default.
        event_handler: Is told of masterships and commits; see ``EventHandler``.
        environment: The machine's ports; for simulators.
        directory_timeout: Seconds that ``start`` waits for a directory that is in use.

    Raises:
        SettingsError: a name or a setting is out of its bounds.
    """

    def __init__(
        self,
        *,
        cluster: str,
        member: Member | str,
        members: Mapping[str, str] | None = None,
        state: StateT,
        directory: str | PathLike[str],
        transport: Transport | None = None,
        settings: Settings | None = None,
        codec: Codec | None = None,
        event_handler: EventHandler | None = None,
        environment: Environment | None = None,
        directory_timeout: float = 0.0,
    ) -> None:
        check_name("cluster", cluster)
        own, expected = listed(member, members)
        check_state(state)
        if isinstance(state, machine.Machine):
            machine.check_machine(state)
        check_instance("codec", codec, "encode_change")
        check_instance("settings", settings, "validate")
        check_instance("transport", transport, "send")
        check_instance("event_handler", event_handler, "on_commit")
        self._settings = (settings or Settings()).validate()
        if transport is None:
            check_member(own, None)
            transport = TcpTransport(own.address, settings=self._settings)
        check_member(own, transport, own=True)
        for each in expected:
            check_member(each, transport)
        if transport.max_message_bytes < self._settings.max_message_bytes:
            raise SettingsError(
                f"the transport carries messages of {transport.max_message_bytes} bytes; "
                f"max_message_bytes is {self._settings.max_message_bytes}: give the transport the "
                "same settings"
            )
        self._cluster = cluster
        self._member = own
        self._expected = expected
        self._state = state
        self._admit: Callable[[Any, int], None] | None = getattr(state, "_admit_at_level", None)
        """Lets the store refuse changes that members of an older version cannot apply."""
        self._directory = settled(directory, "the member's directory")
        check_directory_timeout(directory_timeout)
        self._directory_timeout = directory_timeout
        self._transport = transport
        if codec is None:
            codec = MsgpackCodec()
            if isinstance(state, machine.Machine):
                codec.be_quiet()
        self._codec = codec
        # In MessagePack each list or dict takes a byte at least.
        self._shallow_bytes = MAX_NESTING if type(self._codec) is MsgpackCodec else 0
        self._publisher = EventPublisher(
            event_handler or EventHandler(), self._codec.decode_result, self._settings.max_events
        )
        self._environment = environment
        self._opened: OpenedMember | None = None
        self._driver: Driver | None = None
        self._started = False
        self._check_loop: Callable[[], None] = _started_nowhere
        self._check_process: Callable[[], None] = _started_nowhere
        self._closing: asyncio.Future[None] | None = None
        self._ended: asyncio.Future[None] | None = None
        self._error: Exception | None = None
        self._error_raised = False
        self.client_access = ClientAccess(
            self._serving, lambda: self._driver, self._encode_batch, self._codec, self._settings
        )

    # -- life

    async def start(self) -> None:
        """Open the directory, apply the committed entries of the log, and begin to take part.

        Raises:
            DirectoryInUseError: another process holds the directory, or another participant here.
            UnsupportedError: this system or this program lacks what a member needs.
            WrongDirectoryError: it belongs to another member or cluster.
            DamagedError: acknowledged data in it is damaged, and no other member can have it, or
                ``repair`` is switched off.
            ReplayError: this version of the state machine would lose or rewrite saved data.
            TransportError: the address cannot be listened on.
        """
        await start_when_free(self._start, self._directory_timeout)

    async def _start(self) -> None:
        if self._started or self._closing is not None:
            # Not after a failure either: the state may hold a part of the log already.
            raise ParticipantClosedError(
                "a participant, and so a store on it, is started once: make another one"
            )
        self._started = True
        affinity = LoopAffinity(
            f"participant {self._member.id!r}",
            "clusterconsensus.sync.Participant, whose calls may come from any thread",
        )
        self._check_loop, self._check_process = affinity.check, affinity.check_process
        try:
            opened = await open_member(
                cluster=self._cluster,
                member=self._member,
                expected=self._expected,
                state=self._state,
                codec=self._codec,
                directory=self._directory,
                settings=self._settings,
                # Made now: a copy that a fork made of an earlier one would draw the same ids.
                environment=self._environment or Environment(),
                transport=self._transport,
            )
        except BaseException as error:
            self._started = not isinstance(error, DirectoryInUseError)
            self._check_loop = self._check_process = _started_nowhere  # any loop may close it
            raise
        try:
            if self._closing is not None:
                raise ParticipantClosedError("the participant was closed while it started")
            driver = Driver(opened.parts, self._publisher, self._on_failed)
            opened.attach(driver)
            self._publisher.collect = opened.parts.applier.collect
            opened.parts.applier.collect(self._publisher.wants_commits)
            await self._transport.attach(self._cluster, self._member, driver)
            if isinstance(self._transport, ServingTransport):
                self._transport.serve(self._cluster, ParticipantClientHandler(self))
        except BaseException:
            self._check_loop = self._check_process = _started_nowhere
            await opened.aclose()
            raise
        self._ended = asyncio.get_running_loop().create_future()
        self._opened, self._driver = opened, driver
        driver.start()
        if self._environment is None:
            look_for_handler(opened.parts.logger)

    async def aclose(self) -> None:
        """Stop cleanly.

        Waiting calls get an error, a last snapshot is taken, and the connections are closed. Safe
        to repeat, and before ``start``.

        A master hands over first, if another voter could lead: that takes a moment, and at most
        ``election_timeout_seconds`` (see ``hand_over_on_close``).

        **Cancellation** stops the waiting; the closing goes on.
        """
        if self._closing is None or not self._closing.done():
            self._check_loop()
        if self._closing is None:
            self._closing = asyncio.ensure_future(self._close())
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        driver, opened = self._driver, self._opened
        if driver is None or opened is None:
            return
        if self._settings.hand_over_on_close and driver.error is None:
            await driver.leadership.hand_over()
        driver.stop()
        try:
            try:
                await self._transport.detach(self._cluster)
            finally:
                await opened.aclose(driver)
        finally:
            self._publisher.end()
            if self._ended is not None and not self._ended.done():
                self._ended.set_result(None)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.aclose()
        if error is None and self._error is not None and not self._error_raised:
            self._error_raised = True
            raise self._error

    async def wait_closed(self) -> None:
        """Wait until the participant has stopped.

        Raises:
            ConsensusError: trouble stopped it (a poisoned disk, a broken invariant, a divergence).
        """
        if self._ended is None:
            raise ParticipantClosedError("the participant was never started")
        if not self._ended.done():
            self._check_loop()
        await asyncio.shield(self._ended)
        if self._error is not None:
            self._error_raised = True
            raise self._error

    def _on_failed(self, error: Exception) -> None:
        self._error = error
        if self._closing is None:
            self._closing = asyncio.ensure_future(self._close())

    def _running(self) -> Driver:
        driver = self._driver
        if driver is None:
            raise ParticipantClosedError(NOT_STARTED)
        if driver.error is not None:
            if self._error is not None:
                raise ParticipantClosedError(
                    f"the participant has stopped: {self._error}"
                ) from self._error
            raise ParticipantClosedError("the participant is closed")
        if self._closing is not None:
            raise ParticipantClosedError("the participant is closed")
        self._check_loop()
        return driver

    def _taking_part(self) -> Driver:
        driver = self._running()
        if driver.membership.removed is not None:
            raise RemovedError(str(driver.membership.removed))
        return driver

    def _serving(self) -> Driver:
        driver = self._driver
        if driver is not None and driver.serving and self._closing is None:
            self._check_loop()
            return driver
        driver = self._taking_part()
        if driver.replica.local.quarantined:
            raise DivergedError(
                f"the state of member {self._member.id!r} differs from the majority's; it does not "
                f"serve it: {CAUSES}"
            )
        return driver

    @property
    def cluster(self) -> str:
        """The name of its cluster."""
        return self._cluster

    @property
    def member(self) -> Member:
        """This member."""
        return self._member

    @property
    def settings(self) -> Settings:
        """The settings of this member."""
        return self._settings

    @property
    def listed(self) -> tuple[Member, ...]:
        """The list ``members`` that it was given; empty without one. Who belongs to the cluster
        now, ``status().members`` tells."""
        return self._expected

    # -- changes

    async def submit(self, change: Any, *, timeout: float | None = None) -> Any:
        """Apply a change on every member, exactly once, and return its result.

        Callable on any member. It is sent again until the outcome is known or the time is up.

        Arguments:
            change: Anything the codec encodes, up to ``max_change_bytes``.
            timeout: Seconds to try; ``submit_timeout_seconds`` by default.

        Returns:
            What ``State.apply`` returned.

        Raises:
            ApplyError: ``State.apply`` raised; it did so on every member.
            InvalidChangeError: the change cannot be encoded or is too large; nothing was sent.
            NotAppliedError: it was not applied and never will be (nobody led, overloaded, closed,
                this member was removed).
            OutcomeUnknownError: it may have been applied, or may yet be; see ``retry``.

        **Cancellation** stops the waiting; the change may still be applied.
        **Consistency**: when this returns, a majority holds the change durably, and every
        linearizable read that begins later sees it. Changes of concurrent calls are applied in any
        order.
        """
        driver = self._serving()
        data = self._encode(change, "change")
        outcome = await driver.submits.submit(data, len(data), timeout)
        return outcomes.unpack(outcome, self._codec.decode_result)

    async def submit_all(
        self, changes: Sequence[Any], *, timeout: float | None = None
    ) -> list[Any]:
        """Apply several changes one right after the other, or none of them.

        Arguments:
            changes: Together up to ``max_change_bytes``.
            timeout: As for ``submit``.

        Returns:
            One result for each change, in order; an ``ApplyError`` in the place of a change for
            which ``State.apply`` raised (the others are applied all the same).

        Raises:
            InvalidChangeError, NotAppliedError, OutcomeUnknownError: as for ``submit``, for the
                batch as a whole.

        **Cancellation** and **Consistency** as for ``submit``.
        """
        driver = self._serving()
        if not changes:
            return []
        request, size = self._encode_batch(changes)
        outcome = await driver.submits.submit(request, size, timeout)
        return outcomes.unpack_batch(outcome, self._codec.decode_result)

    async def call(
        self,
        method: Callable[Concatenate[StateT, P], AnswerT],
        /,
        *arguments: P.args,
        **named: P.kwargs,
    ) -> AnswerT:
        """Call a method of a ``Machine`` on every member, exactly once, and return its result.

        ::

            number = await shop.call(Till.sell, 2)

        Raises:
            ApplyError: the method raised; it did so on every member.
            InvalidChangeError: it cannot be called so; nothing was sent.
            NotAppliedError, OutcomeUnknownError: as for ``submit``.

        **Cancellation** and **Consistency** as for ``submit``.
        """
        held, change = machine.call(self._state, method, arguments, named)
        try:
            result: AnswerT = held.result(await self.submit(change))
        except OutcomeUnknownError as error:
            error.typed = held.result
            raise
        return result

    async def open_session(self, client: str, *, timeout: float | None = None) -> int:
        """Open a session for a client that is not a member, and return its number.

        For programs that accept requests of such clients, who may repeat them: with
        ``submit_in_session`` a repetition is applied once, at whichever member it arrives. A
        participant's own ``submit`` needs none of this.

        Arguments:
            client: 1 to 64 of ``A-Z a-z 0-9 . _ -``. A client has one session: a later one takes
                the place of the earlier.
            timeout: As for ``submit``.

        Raises:
            NotAppliedError: no session was opened: nobody led in time, or whoever leads runs an
                older version that does not know sessions of clients.
        """
        return await self.client_access.open_session(client, "", timeout)

    async def close_session(self, session: int) -> None:
        """End the session of a client that no longer needs it.

        Returns at once. Otherwise the session ends when it was idle for ``session_expiry_seconds``.

        Raises:
            NotAppliedError: this participant does not run.
        """
        self.client_access.close_session(session, None)

    async def submit_in_session(
        self, session: int, number: int, changes: Sequence[Any], *, timeout: float | None = None
    ) -> list[Any]:
        """Apply a client's changes as one atomic batch, once for each number of its session.

        However often and at whichever member this is called.

        Arguments:
            session: From ``open_session``, on any member.
            number: The client's own, from 1, another for each batch. Only the newest 64 can still
                be repeated.
            changes: As for ``submit_all``, and the same whenever the number is repeated: what comes
                first counts.
            timeout: As for ``submit``.

        Returns:
            As ``submit_all``; for a repetition what the first call returned, or would have.

        Raises:
            InvalidChangeError: as for ``submit_all``.
            OutcomeUnknownError: call it again, with the same number, here or at another member. Its
                ``refusal`` is the ``NotAppliedError`` of this call, if that surely did nothing; an
                earlier one may have been heard.
            SessionExpiredError: the same, but to call it again can no longer tell: the session has
                ended, or has gone on too far.
        """
        return await self.client_access.submit_in_session(session, number, changes, timeout=timeout)

    def _encode_batch(self, changes: Sequence[Any]) -> tuple[Request, int]:
        data = [
            self._encode(change, f"change {place} of the batch")
            for place, change in enumerate(changes)
        ]
        # What tells them apart counts too: many small changes could outgrow a message otherwise.
        size = sum(map(len, data)) + CHANGE_OVERHEAD_BYTES * len(data)
        if size > self._settings.max_change_bytes and isinstance(self._state, machine.Machine):
            data = list(map(machine.without_signature, data))  # the limit is for the caller's data
            size = sum(map(len, data)) + CHANGE_OVERHEAD_BYTES * len(data)
        if size > self._settings.max_change_bytes:
            raise InvalidChangeError(
                f"the batch of {len(data)} changes has {size} bytes encoded; max_change_bytes is "
                f"{self._settings.max_change_bytes}"
            )
        return [*data], size

    async def retry(self, error: OutcomeUnknownError, *, timeout: float | None = None) -> Any:
        """Ask again for the outcome of a change.

        It is applied now if it was not before, and never twice.

        Arguments:
            error: What ``submit`` or ``submit_all`` raised on this participant.
            timeout: As for ``submit``.

        Returns:
            What the first call would have returned.

        Raises:
            SessionExpiredError: it can no longer be told.
            OutcomeUnknownError: no outcome in time, or this participant has stopped: what was sent
                before may have been applied all the same.
            ApplyError: as for ``submit``.
        """
        if error.request is None:
            raise error
        number = error.request
        return await answer_to(error, lambda: self._retry(error, number, timeout))

    async def _retry(self, error: OutcomeUnknownError, number: int, timeout: float | None) -> Any:
        try:
            driver = self._serving()
        except ConsensusError as stopped:
            # That nothing is sent now says nothing of what was sent before (X4).
            raise OutcomeUnknownError(f"request {number}: {stopped}") from stopped
        if error.asked not in (None, driver.submits.run):
            raise SessionExpiredError(
                f"request {number} was made by another participant, or before a restart"
            )
        outcome = await driver.submits.retry(number, timeout)
        if outcome[:1] == outcomes.BATCH:
            return outcomes.unpack_batch(outcome, self._codec.decode_result)
        found = outcomes.unpack(outcome, self._codec.decode_result)
        return found if error.typed is None else error.typed(found)

    def _encode(self, change: Any, what: str) -> bytes:
        try:
            data = self._codec.encode_change(change)
        except Exception as error:
            raise InvalidChangeError(
                f"{what} cannot be encoded: {error}: {_shortened(change)}"
            ) from error
        if len(data) > self._settings.max_change_bytes:
            raise InvalidChangeError(
                f"{what} has {len(data)} bytes encoded; max_change_bytes is "
                f"{self._settings.max_change_bytes}: {_shortened(change)}"
            )
        try:
            arrives = self._codec.decode_change(data)
        except Exception as error:
            # In the log it would stop every member for good (R8), so it must not get there.
            raise InvalidChangeError(
                f"{what} can be encoded but not decoded again: {error}: {_shortened(change)}"
            ) from error
        if self._admit is not None:
            self._admit(arrives, self.feature_level)
        if len(data) > self._shallow_bytes:
            try:
                check_nesting(arrives)
            except NestingError as error:
                raise InvalidChangeError(f"{what}: {error}: {_shortened(change)}") from error
        if isinstance(self._state, machine.Machine):
            limit = self._settings.max_change_bytes
            return machine.screen(self._state, self._codec, data, self.feature_level, limit)
        return data

    # -- reads

    @property
    def state(self) -> StateT:
        """This member's copy of the state, possibly older than the others' (K8).

        Read it, never change it; for a current view use ``read``.
        """
        return self._state

    async def read(
        self,
        query: Callable[[StateT], AnswerT],
        *,
        consistency: Literal["linearizable", "lease", "local"] = "linearizable",
        max_staleness_seconds: float | None = None,
        timeout: float | None = None,
    ) -> AnswerT:
        """Read this member's copy of the state, once it is proven current.

        Arguments:
            query: Called with the state, in the event loop; must not change it. What it returns
                should not be a live part of the state.
            consistency: ``"linearizable"`` sees every change that was acknowledged anywhere before
                this call; it costs a round trip to a majority, shared by all reads that wait.
                ``"lease"`` sees the same, and relies on ``max_clock_drift`` for it: on a master
                that a majority acknowledged lately it costs nothing, elsewhere a round trip to the
                master. Needs ``lease_reads``.
                ``"local"`` sees what this member has applied, without any proof, or with
                ``max_staleness_seconds``.
            max_staleness_seconds: For ``"local"``: sees at least everything that was acknowledged
                anywhere up to this long before this call. Where that is not known, the master is
                asked first, as for a linearizable read, and then not again for so long.
            timeout: Seconds to try; ``read_timeout_seconds`` by default.

        Returns:
            What ``query`` returned.

        Raises:
            ReadFailedError: not proven current in time.
            NotReadyError: a local read on a member that has heard no master since it started.
            SettingsError: ``consistency`` is none of these, or a lease is asked for without
                ``lease_reads``, or a staleness for what is never stale.
        """
        driver = self._serving()
        if (
            consistency == "lease"
            and driver.leadership.holds_lease()
            and max_staleness_seconds is None
        ):
            return query(self._state)
        reads = driver.reads
        if consistency == "linearizable" and max_staleness_seconds is None:
            await reads.read(timeout)
            if not driver.serving:
                self._serving()
        elif consistency == "local":  # L4
            if max_staleness_seconds is not None:
                if not max_staleness_seconds >= 0:
                    raise SettingsError(
                        f"max_staleness_seconds is 0 or more, not {max_staleness_seconds}"
                    )
                if reads.staleness_seconds() > max_staleness_seconds:
                    await reads.read(timeout)
                    self._serving()
            elif not driver.leadership.heard_master:
                raise NotReadyError(
                    f"member {self._member.id!r} has heard no master since it started"
                )
        elif max_staleness_seconds is not None:
            raise SettingsError(
                f"max_staleness_seconds ({max_staleness_seconds}) is for local reads; a "
                f"{consistency} read is never stale"
            )
        elif consistency == "lease":
            if not self._settings.lease_reads:
                raise SettingsError("a lease read needs the setting lease_reads on every member")
            await reads.read(timeout, lease=True)
            self._serving()
        else:
            raise SettingsError(
                f"consistency is 'linearizable', 'lease' or 'local', not {consistency!r}"
            )
        while driver.parts.applier.installing:
            await driver.snapshots.installed()
            self._serving()
        return query(self._state)

    # -- snapshots

    async def snapshot(self) -> SnapshotTaken:
        """Take a snapshot of this member's state now, and wait until it is durable.

        Snapshots are taken automatically (``snapshot_log_bytes``); this is for backups, and before
        planned work. Changes continue meanwhile.

        Returns:
            What it covers, how large it is, and its file: whole, checked, and complete in itself;
            it may be copied away. It stays until two newer ones exist.

        **Consistency**: it holds what this member has applied. To have in it everything that was
        acknowledged anywhere before, await a linearizable ``read`` first.

        Raises:
            SnapshotError: it cannot be taken or written; the message has the reason.
            DiskFullError: no space.

        **Cancellation** stops the waiting; the snapshot is taken all the same.
        """
        return await self._serving().snapshots.take()

    # -- who belongs to the cluster

    async def init_master(self, snapshot: bytes | None = None) -> None:
        """Found a new cluster of which this member is the only one, and wait until it leads.

        If others can reach this member from elsewhere, it first listens for two seconds: should the
        members of a cluster look for one of its id, then it has lost its directory.

        Arguments:
            snapshot: The state to begin with, given to ``State.install`` on every member; None for
                the state as it was made. At most ``max_change_bytes``.

        Raises:
            DirectoryNotEmptyError: the directory belongs to a cluster already; or a cluster exists
                that knows this member with another disk.
            InvalidChangeError: the snapshot is too large, or ``State.install`` refuses it.
            SettingsError: this member has a list of members, which form a cluster by themselves.
        """
        driver = self._running()
        opened = self._opened
        if self._expected:
            raise SettingsError(
                "the members that this one was given form their cluster by themselves; init_master "
                "is for one that is started without a list"
            )
        if snapshot is not None and len(snapshot) > self._settings.max_change_bytes:
            raise InvalidChangeError(
                f"the snapshot has {len(snapshot)} bytes; max_change_bytes is "
                f"{self._settings.max_change_bytes}"
            )
        if opened is not None:
            await opened.found(driver, snapshot)
        await driver.leadership.wait_for_master()

    async def join(
        self,
        address: str,
        *,
        learner: bool = False,
        priority: int = 1,
        timeout: float | None = None,
    ) -> None:
        """Have this member added to a cluster, and wait until it has its seat.

        For a member on a fresh directory; for one that has what it asks for it is harmless, and
        makes a learner a voter. Any member may be asked: it asks its master.

        Arguments:
            address: Where any member of the cluster is reached.
            learner: Whether to be a learner for good, which counts for nothing, instead of a voter.
            priority: As for ``add_participant``.
            timeout: Seconds to wait; ``read_timeout_seconds`` by default.

        Raises:
            MembershipError: refused, with the reason.
            MembershipPendingError: nobody answered, or it has not caught up, in time: it may still
                become a member.
            RemovedError: it was removed from the cluster.

        **Cancellation** stops the waiting; this member may still be added.
        """
        self._check_priority(priority)
        check_address(address, self._transport)
        driver = self._taking_part()
        belongs = bool(driver.parts.envelopes.cluster_id)
        await driver.join_requests.join(address, learner, priority, belongs, timeout)

    async def add_participant(
        self,
        member: Member,
        *,
        learner: bool = False,
        priority: int = 1,
        timeout: float | None = None,
    ) -> None:
        """Make a member a voter of this cluster, or a learner, and wait until it is one.

        The member must run on a fresh directory at its address. It first receives the log without
        counting, and is promoted when it has caught up. Callable on any member; adding a member
        again is harmless, and adding one that is a learner promotes it.

        Arguments:
            member: Its id and address.
            learner: Whether it stays a learner: it follows, serves reads and submits, and counts
                for nothing.
            priority: Who should lead; see ``set_priority``.
            timeout: Seconds to wait; ``read_timeout_seconds`` by default.

        Raises:
            MembershipError: refused, with the reason.
            MembershipPendingError: not caught up in time; it may still become a voter.
            NoMasterError: nobody led in time.
            RemovedError: this member was removed from the cluster.

        **Cancellation** stops the waiting; the member may still be added.
        """
        self._check_priority(priority)
        action = Action.ADD_LEARNER if learner else Action.ADD
        await self._change(MembershipChange(action, member, priority), timeout)

    async def remove_participant(
        self, member_id: str, *, force: bool = False, timeout: float | None = None
    ) -> None:
        """Remove a member from the cluster permanently, and wait until that is committed.

        Callable on any member, also on the one to be removed and for a master, which hands over
        first. A removed member is told so and serves nothing any more; with the directory it has it
        never comes back. Removing it again is harmless.

        Arguments:
            member_id: Whom to remove.
            force: Remove it even if too few of the voters that are left are alive to decide
                anything (M9). The removal itself is then decided only when enough of them are back.
            timeout: Seconds to wait; ``read_timeout_seconds`` by default.

        Raises:
            MembershipError: refused: no such member, the last voter, nobody left to lead, or too
                few living voters left.
            MembershipPendingError: not decided in time; it may still be.
            NoMasterError: nobody led in time.

        **Cancellation** stops the waiting; the member may still be removed.
        """
        await self._change(
            MembershipChange(Action.REMOVE, Member(member_id, ""), force=force), timeout
        )

    async def replace_participant(
        self, member: Member, *, force: bool = False, timeout: float | None = None
    ) -> None:
        """Give a member that lost its disk its place again, and wait until it has it.

        The member must run on a fresh directory at its address. In one step the old disk is removed
        for good and the new one becomes a learner; a voter is promoted when it has caught up.
        Repeating it is harmless.

        Arguments:
            member: The id, which the cluster knows, and the address, which may be a new one.
            force: Replace it although the member with the old disk is alive, or although too few
                living voters are left meanwhile (M9).
            timeout: Seconds to wait; ``read_timeout_seconds`` by default.

        Raises:
            MembershipError: refused: no such member, the old disk is alive, another member
                answers at the address, or the disk that answers was removed before.
            MembershipPendingError: not achieved in time; the new disk may still become a voter.
            NoMasterError: nobody led in time.

        **Cancellation** stops the waiting; the member may still be replaced.
        """
        await self._change(MembershipChange(Action.REPLACE, member, force=force), timeout)

    async def move_participant(
        self, member_id: str, address: str, *, timeout: float | None = None
    ) -> None:
        """Change the address at which a member is reached, and wait until that is committed.

        Its vote is not touched.

        The member itself is restarted with the new address, before or after this; as long as nobody
        answers there the cluster counts it as not heard.

        Arguments:
            member_id: Whose address changes.
            address: The new one, ``"host:port"`` for TCP.
            timeout: Seconds to wait; ``read_timeout_seconds`` by default.

        Raises:
            MembershipError: refused: no such member, or somebody else is reached there.
            MembershipPendingError: not decided in time; it may still be.
            NoMasterError: nobody led in time.
        """
        await self._change(MembershipChange(Action.MOVE, Member(member_id, address)), timeout)

    async def promote_participant(self, member_id: str, *, timeout: float | None = None) -> None:
        """Make a learner a voter, as soon as it has caught up, and wait for that.

        Raises:
            MembershipError: refused: no such member.
            MembershipPendingError: not caught up in time (``timeout`` in seconds,
                ``read_timeout_seconds`` by default); it may still become a voter.
            NoMasterError: nobody led in time.
        """
        await self._change(MembershipChange(Action.PROMOTE, Member(member_id, "")), timeout)

    async def demote_participant(
        self, member_id: str, *, force: bool = False, timeout: float | None = None
    ) -> None:
        """Take a voter's vote: it stays as a learner. A master hands over first.

        Arguments:
            member_id: Whose vote is taken.
            force: As for ``remove_participant``.
            timeout: Seconds to wait; ``read_timeout_seconds`` by default.

        Raises:
            MembershipError: refused, for the same reasons as in ``remove_participant``.
            MembershipPendingError: not decided in time; it may still be.
            NoMasterError: nobody led in time.
        """
        await self._change(
            MembershipChange(Action.DEMOTE, Member(member_id, ""), force=force), timeout
        )

    async def set_priority(
        self, member_id: str, priority: int, *, timeout: float | None = None
    ) -> None:
        """Set how much a member is preferred as master.

        A master hands over by itself to a voter with a higher priority that has been up to date for
        a while, though not within the first ten election timeouts of its mastership. With priority
        0 a member never stands for election by itself; should only such members be left, nobody
        leads until ``start_election`` is called on one.

        Arguments:
            member_id: Whose priority it is.
            priority: From 0; 1 is what a member has without being told.
            timeout: Seconds to wait; ``read_timeout_seconds`` by default.

        Raises:
            MembershipError: refused: no such member, or no voter would be left that stands.
            MembershipPendingError: not decided in time; it may still be.
            NoMasterError: nobody led in time.
        """
        self._check_priority(priority)
        await self._change(
            MembershipChange(Action.PRIORITY, Member(member_id, ""), priority), timeout
        )

    async def transfer_master(self, to: str | None = None, *, timeout: float | None = None) -> None:
        """Hand the mastership over to another voter, and wait until it leads.

        Callable on any member. Changes that come meanwhile wait for the new master; none fails. A
        voter with a higher priority takes the mastership back after a while.

        Arguments:
            to: Who shall lead; None for the voter with the highest priority of those that are up to
                date.
            timeout: Seconds to wait; ``read_timeout_seconds`` by default.

        Raises:
            MembershipError: it was not handed over, with the reason: no such member, not a voter,
                not heard lately, not up to date, or it did not take over in time. The master leads
                on.
            MembershipPendingError: nothing was decided in time.
            NoMasterError: nobody led in time.

        **Cancellation** stops the waiting; it may still be handed over.
        """
        seconds = self._settings.read_timeout_seconds if timeout is None else timeout
        driver = self._taking_part()
        before = driver.replica.local.master_ballot
        await self._change(MembershipChange(Action.TRANSFER, Member(to or "", "")), timeout)
        if to is not None:
            await self.wait_for_master(seconds)
            return
        try:
            async with asyncio.timeout(seconds):
                await driver.leadership.wait_for_successor(before)
        except TimeoutError:
            raise NoMasterError(f"no other master was heard of within {seconds} s") from None

    async def _change(self, change: MembershipChange, timeout: float | None) -> None:
        member = change.member
        if change.action in WITH_ADDRESS:
            check_member(member, self._transport)
        elif member.id or change.action is not Action.TRANSFER:
            check_name("member id", member.id)
        await self._taking_part().membership_requests.change(change, timeout)

    def _check_priority(self, priority: int) -> None:
        if type(priority) is not int or not 0 <= priority <= MAX_PRIORITY:
            raise SettingsError(f"priority {priority!r:.80} is not between 0 and {MAX_PRIORITY}")

    # -- who leads

    @property
    def is_master(self) -> bool:
        """Whether this member leads and its first own entry is committed.

        Another may lead already without this one knowing: act on it only by ``submit`` and
        ``read``, which know.

        Raises:
            ParticipantClosedError: in a forked child, which has no member.
        """
        self._check_process()
        driver = self._driver
        return (
            driver is not None
            and driver.error is None
            and driver.replica.local.role.value == "master"
        )

    @property
    def feature_level(self) -> int:
        """The feature level that all members are known to support; 0 before ``start``.

        Unlike ``status().feature_level``, it does not fall while a member is unreachable.
        """
        if self._driver is None:
            return 0
        parts = self._driver.parts
        if parts.replica.local.leads:
            return parts.replica.master.rules_level()
        announced = parts.replica.local.cluster_level
        # The master announces the oldest level while it has not heard from some member.
        return announced if announced > OLDEST_LEVEL else max(announced, parts.applier.level)

    @property
    def has_master(self) -> bool:
        """Whether a master is known here."""
        return self.current_master is not None

    @property
    def current_master(self) -> Member | None:
        """Who leads, as far as is known here; None where nobody is known to."""
        self._check_process()
        driver = self._driver
        return None if driver is None or driver.error is not None else driver.leadership.master()

    async def wait_for_master(self, timeout: float | None = None) -> Member:
        """Wait until a master is known and return it.

        Raises:
            NoMasterError: none within ``timeout`` seconds (None: for ever).
        """
        driver = self._taking_part()
        leadership = driver.leadership
        try:
            async with asyncio.timeout(timeout):
                await leadership.wait_for_master()
                while (master := leadership.master()) is None:  # lost before this task had a turn
                    await asyncio.sleep(0)
                    await leadership.wait_for_master()
        except TimeoutError:
            why = driver.quorum_monitor.obstacle()
            raise NoMasterError(
                f"member {self._member.id!r} knows no master after {timeout} s"
                + (f": {why}" if why else "")
            ) from None
        return master

    async def start_election(self, timeout: float | None = None) -> None:
        """Stand for election now, and wait until this member leads.

        A cluster with a healthy master does not change it for this: the others refuse. A member
        with the priority 0 stands only where nobody has led for several election timeouts.

        Raises:
            ElectionError: a majority refused, or nothing was decided in ``timeout`` seconds
                (``read_timeout_seconds`` by default).
        """
        seconds = self._settings.read_timeout_seconds if timeout is None else timeout
        leadership = self._serving().leadership
        try:
            async with asyncio.timeout(seconds):
                await leadership.start_election()
                await leadership.wait_for_master()  # until its first own entry is committed (E8)
        except TimeoutError:
            raise ElectionError(f"no election was won or lost in {seconds} s") from None
        if not self.is_master:
            raise ElectionError("the election was won, and the mastership lost again")

    async def ping_master(self, timeout: float | None = None) -> float:
        """Prove by a round trip that a master leads a quorum now; returns how many seconds it took.

        Raises:
            ReadFailedError: it was not proven within ``timeout`` seconds (``read_timeout_seconds``
                by default).
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        await self._taking_part().reads.read(timeout)
        return loop.time() - began

    # -- being told

    def events(self, *, commits: bool = False) -> EventStream:
        """What happens from this call on, in order, until the participant stops.

        ::

            async for event in participant.events():
                ...

        A reader that falls more than ``max_events`` behind loses the oldest and is told how many.

        Arguments:
            commits: Whether ``Committed`` is among them, which costs something for each change.
        """
        self._running()
        return self._publisher.open(commits, self._check_loop)

    def status(self) -> Status:
        """A snapshot of everything an operator asks first.

        Raises:
            ParticipantClosedError: never started, or this is a forked child.
        """
        self._check_process()
        if self._opened is None or self._driver is None:
            raise ParticipantClosedError(NOT_STARTED)
        return report(self._driver, self._opened.directory.identity)


def _started_nowhere() -> None:
    """What belongs to no event loop yet may be called in any."""


def _shortened(value: object) -> str:
    try:
        text = _names.repr(value)
    except Exception as error:
        text = f"a {type(value).__name__} whose repr raises {type(error).__name__}"
    return text if len(text) <= 200 else text[:200] + "…"
