"""``Participant`` for threads."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from os import PathLike
from types import TracebackType
from typing import Any, Concatenate, Generic, Literal, ParamSpec, Self, TypeVar

from clusterconsensus import participant as asynchronous
from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import OutcomeUnknownError
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.runtime.status import EventHandler, SnapshotTaken, Status
from clusterconsensus.settings import Settings
from clusterconsensus.state import Codec, State
from clusterconsensus.sync.bridge import Bridge, described_by
from clusterconsensus.sync.events import EventStream
from clusterconsensus.sync.loop_thread import LoopThread
from clusterconsensus.transport.base import Transport

StateT = TypeVar("StateT", bound=State)
AnswerT = TypeVar("AnswerT")
P = ParamSpec("P")


@described_by(asynchronous.Participant)
class Participant(Generic[StateT]):
    """One member of a cluster, for programs without an event loop of their own.

    The blocking form of ``clusterconsensus.Participant``, with the same names, arguments, results
    and errors, except that ``close`` replaces ``aclose``. It is thread-safe.

    The member runs in an event loop in a background thread. ``State.apply``, the ``query`` of a
    ``read``, the codec and the event handler are called only in that thread. A blocking call from
    there, or from any other event loop, raises ``BlockingCallError``.

    **Cancellation** in a docstring here means ``KeyboardInterrupt`` or any other exception from a
    signal handler: the wait ends, and the request continues.

    After ``os.fork`` a started participant runs only in the parent. In the child, every call raises
    ``ParticipantClosedError`` and ``close`` does nothing, so start it after the fork. Exiting
    without ``close`` is like being killed: no acknowledged change is lost.

    Arguments:
        loop_thread: The thread to run in. By default all blocking objects share one.

    For the other arguments and the errors, see ``clusterconsensus.Participant``.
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
        loop_thread: LoopThread | None = None,
    ) -> None:
        self._async = asynchronous.Participant(
            cluster=cluster,
            member=member,
            members=members,
            state=state,
            directory=directory,
            transport=transport,
            settings=settings,
            codec=codec,
            event_handler=event_handler,
            environment=environment,
            directory_timeout=directory_timeout,
        )
        self._bridge = Bridge(self._async, f"participant {self._async.member.id!r}", loop_thread)

    def _call(
        self,
        function: Callable[P, Coroutine[Any, Any, AnswerT]],
        *arguments: P.args,
        **options: P.kwargs,
    ) -> AnswerT:
        return self._bridge.call(partial(function, *arguments, **options))

    # -- lifecycle

    def start(self) -> None:
        self._bridge.open()

    def close(self) -> None:
        self._bridge.close()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._bridge.close(partial(self._async.__aexit__, kind, error, traceback))

    def wait_closed(self) -> None:
        self._call(self._async.wait_closed)

    # -- the cluster

    def init_master(self, snapshot: bytes | None = None) -> None:
        self._call(self._async.init_master, snapshot)

    def join(
        self,
        address: str,
        *,
        learner: bool = False,
        priority: int = 1,
        timeout: float | None = None,
    ) -> None:
        self._call(self._async.join, address, learner=learner, priority=priority, timeout=timeout)

    def add_participant(
        self,
        member: Member,
        *,
        learner: bool = False,
        priority: int = 1,
        timeout: float | None = None,
    ) -> None:
        self._call(
            self._async.add_participant, member, learner=learner, priority=priority, timeout=timeout
        )

    def remove_participant(
        self, member_id: str, *, force: bool = False, timeout: float | None = None
    ) -> None:
        self._call(self._async.remove_participant, member_id, force=force, timeout=timeout)

    def replace_participant(
        self, member: Member, *, force: bool = False, timeout: float | None = None
    ) -> None:
        self._call(self._async.replace_participant, member, force=force, timeout=timeout)

    def move_participant(
        self, member_id: str, address: str, *, timeout: float | None = None
    ) -> None:
        self._call(self._async.move_participant, member_id, address, timeout=timeout)

    def promote_participant(self, member_id: str, *, timeout: float | None = None) -> None:
        self._call(self._async.promote_participant, member_id, timeout=timeout)

    def demote_participant(
        self, member_id: str, *, force: bool = False, timeout: float | None = None
    ) -> None:
        self._call(self._async.demote_participant, member_id, force=force, timeout=timeout)

    def set_priority(self, member_id: str, priority: int, *, timeout: float | None = None) -> None:
        self._call(self._async.set_priority, member_id, priority, timeout=timeout)

    def transfer_master(self, to: str | None = None, *, timeout: float | None = None) -> None:
        self._call(self._async.transfer_master, to, timeout=timeout)

    def reset_clock(self, *, timeout: float | None = None) -> None:
        self._call(self._async.reset_clock, timeout=timeout)

    @property
    def cluster(self) -> str:
        return self._async.cluster

    @property
    def member(self) -> Member:
        return self._async.member

    @property
    def settings(self) -> Settings:
        return self._async.settings

    @property
    def listed(self) -> tuple[Member, ...]:
        return self._async.listed

    @property
    def is_master(self) -> bool:
        self._bridge.check_process()
        return self._async.is_master

    @property
    def feature_level(self) -> int:
        self._bridge.check_process()
        return self._async.feature_level

    @property
    def has_master(self) -> bool:
        self._bridge.check_process()
        return self._async.has_master

    @property
    def current_master(self) -> Member | None:
        self._bridge.check_process()
        return self._async.current_master

    def wait_for_master(self, timeout: float | None = None) -> Member:
        return self._call(self._async.wait_for_master, timeout)

    def start_election(self, timeout: float | None = None) -> None:
        self._call(self._async.start_election, timeout)

    def ping_master(self, timeout: float | None = None) -> float:
        return self._call(self._async.ping_master, timeout)

    # -- changes

    def submit(self, change: Any, *, timeout: float | None = None) -> Any:
        return self._call(self._async.submit, change, timeout=timeout)

    def submit_all(self, changes: Sequence[Any], *, timeout: float | None = None) -> list[Any]:
        return self._call(self._async.submit_all, changes, timeout=timeout)

    def call(
        self,
        method: Callable[Concatenate[StateT, P], AnswerT],
        /,
        *arguments: P.args,
        **named: P.kwargs,
    ) -> AnswerT:
        return self._bridge.call(lambda: self._async.call(method, *arguments, **named))

    def retry(self, error: OutcomeUnknownError, *, timeout: float | None = None) -> Any:
        return self._call(self._async.retry, error, timeout=timeout)

    def open_session(self, client: str, *, timeout: float | None = None) -> int:
        return self._call(self._async.open_session, client, timeout=timeout)

    def close_session(self, session: int) -> None:
        return self._call(self._async.close_session, session)

    def submit_in_session(
        self, session: int, number: int, changes: Sequence[Any], *, timeout: float | None = None
    ) -> list[Any]:
        return self._call(self._async.submit_in_session, session, number, changes, timeout=timeout)

    # -- reads

    @property
    def state(self) -> StateT:
        """This member's local copy of the state, which may lag behind the others (K8).

        The loop's thread can change it at any moment. Use ``read`` for anything more than a single
        lookup, such as iterating over a dict.
        """
        self._bridge.check_process()
        return self._async.state

    def read(
        self,
        query: Callable[[StateT], AnswerT],
        *,
        consistency: Literal["linearizable", "lease", "local"] = "linearizable",
        max_staleness_seconds: float | None = None,
        timeout: float | None = None,
    ) -> AnswerT:
        return self._bridge.call(
            lambda: self._async.read(
                query,
                consistency=consistency,
                max_staleness_seconds=max_staleness_seconds,
                timeout=timeout,
            )
        )

    # -- snapshots

    def snapshot(self) -> SnapshotTaken:
        return self._call(self._async.snapshot)

    # -- monitoring

    def events(self, *, commits: bool = False) -> EventStream:
        """Return the events from this call on, in order, until the participant stops.

        ::

            for event in participant.events():
                ...

        A reader that lags by more than ``max_events`` loses the oldest and receives their count.

        Arguments:
            commits: Whether to include ``Committed`` events, which adds work for each change.
        """
        stream = self._call(_soon, partial(self._async.events, commits=commits))
        return EventStream(self._bridge, stream)

    def status(self) -> Status:
        return self._call(_soon, self._async.status)


async def _soon(function: Callable[[], AnswerT]) -> AnswerT:
    """Call a plain function in the event loop."""
    return function()
