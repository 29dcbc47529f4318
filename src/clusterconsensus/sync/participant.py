"""``Participant`` for threads: the public face of the blocking twin."""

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
from clusterconsensus.sync.bridge import Bridge
from clusterconsensus.sync.described import described_by
from clusterconsensus.sync.events import EventStream
from clusterconsensus.sync.loop_thread import LoopThread, shared
from clusterconsensus.transport.base import Transport

StateT = TypeVar("StateT", bound=State)
AnswerT = TypeVar("AnswerT")
P = ParamSpec("P")


@described_by(asynchronous.Participant)
class Participant(Generic[StateT]):
    """One member of a cluster, for programs without an event loop of their own.

    The blocking twin of ``clusterconsensus.Participant``: the same names, arguments, results and
    errors, ``close`` in the place of ``aclose``, and calls that return when they are done instead
    of being awaited. Any number of threads may call at once.

    It runs in an event loop in a thread of its own. ``State.apply``, the ``query`` of a ``read``,
    the codec and the event handler are called in that thread and nowhere else; a blocking call from
    there, or from any other event loop, raises ``BlockingCallError``.

    Where a docstring speaks of **Cancellation**, here that is a KeyboardInterrupt, or whatever else
    a signal handler raises, while a call waits: the waiting ends, and what was asked for goes on.

    After ``os.fork`` a participant lives on in the parent only. In the child each call on it raises
    ``ParticipantClosedError``, and ``close`` does nothing: start one after the fork. A program that
    ends without ``close`` is like one that is killed: nothing acknowledged is lost.

    Arguments:
        loop_thread: Where it runs; in a thread shared with all others by default.

    The other arguments, and what is raised: as for ``clusterconsensus.Participant``.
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
        loop_thread: LoopThread | None = None,
    ) -> None:
        self._twin = asynchronous.Participant(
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
        )
        self._bridge = Bridge(self._twin.member.id, loop_thread or shared)

    def _call(
        self,
        function: Callable[P, Coroutine[Any, Any, AnswerT]],
        *arguments: P.args,
        **options: P.kwargs,
    ) -> AnswerT:
        return self._bridge.call(partial(function, *arguments, **options))

    # -- life

    def start(self) -> None:
        self._bridge.open(self._twin.start, self._twin.aclose)

    def close(self) -> None:
        self._bridge.close(self._twin.aclose)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._bridge.close(partial(self._twin.__aexit__, kind, error, traceback))

    def wait_closed(self) -> None:
        self._call(self._twin.wait_closed)

    # -- the cluster

    def init_master(self, snapshot: bytes | None = None) -> None:
        self._call(self._twin.init_master, snapshot)

    def join(
        self,
        address: str,
        *,
        learner: bool = False,
        priority: int = 1,
        timeout: float | None = None,
    ) -> None:
        self._call(self._twin.join, address, learner=learner, priority=priority, timeout=timeout)

    def add_participant(
        self,
        member: Member,
        *,
        learner: bool = False,
        priority: int = 1,
        timeout: float | None = None,
    ) -> None:
        self._call(
            self._twin.add_participant, member, learner=learner, priority=priority, timeout=timeout
        )

    def remove_participant(
        self, member_id: str, *, force: bool = False, timeout: float | None = None
    ) -> None:
        self._call(self._twin.remove_participant, member_id, force=force, timeout=timeout)

    def replace_participant(
        self, member: Member, *, force: bool = False, timeout: float | None = None
    ) -> None:
        self._call(self._twin.replace_participant, member, force=force, timeout=timeout)

    def move_participant(
        self, member_id: str, address: str, *, timeout: float | None = None
    ) -> None:
        self._call(self._twin.move_participant, member_id, address, timeout=timeout)

    def promote_participant(self, member_id: str, *, timeout: float | None = None) -> None:
        self._call(self._twin.promote_participant, member_id, timeout=timeout)

    def demote_participant(
        self, member_id: str, *, force: bool = False, timeout: float | None = None
    ) -> None:
        self._call(self._twin.demote_participant, member_id, force=force, timeout=timeout)

    def set_priority(self, member_id: str, priority: int, *, timeout: float | None = None) -> None:
        self._call(self._twin.set_priority, member_id, priority, timeout=timeout)

    def transfer_master(self, to: str | None = None, *, timeout: float | None = None) -> None:
        self._call(self._twin.transfer_master, to, timeout=timeout)

    @property
    def cluster(self) -> str:
        return self._twin.cluster

    @property
    def member(self) -> Member:
        return self._twin.member

    @property
    def listed(self) -> tuple[Member, ...]:
        return self._twin.listed

    @property
    def is_master(self) -> bool:
        self._bridge.check_process()
        return self._twin.is_master

    @property
    def feature_level(self) -> int:
        self._bridge.check_process()
        return self._twin.feature_level

    @property
    def has_master(self) -> bool:
        self._bridge.check_process()
        return self._twin.has_master

    @property
    def current_master(self) -> Member | None:
        self._bridge.check_process()
        return self._twin.current_master

    def wait_for_master(self, timeout: float | None = None) -> Member:
        return self._call(self._twin.wait_for_master, timeout)

    def start_election(self, timeout: float | None = None) -> None:
        self._call(self._twin.start_election, timeout)

    def ping_master(self, timeout: float | None = None) -> float:
        return self._call(self._twin.ping_master, timeout)

    # -- changes

    def submit(self, change: Any, *, timeout: float | None = None) -> Any:
        return self._call(self._twin.submit, change, timeout=timeout)

    def submit_all(self, changes: Sequence[Any], *, timeout: float | None = None) -> list[Any]:
        return self._call(self._twin.submit_all, changes, timeout=timeout)

    def call(
        self,
        method: Callable[Concatenate[StateT, P], AnswerT],
        /,
        *arguments: P.args,
        **named: P.kwargs,
    ) -> AnswerT:
        return self._bridge.call(lambda: self._twin.call(method, *arguments, **named))

    def retry(self, error: OutcomeUnknownError, *, timeout: float | None = None) -> Any:
        return self._call(self._twin.retry, error, timeout=timeout)

    def open_session(self, client: str, *, timeout: float | None = None) -> int:
        return self._call(self._twin.open_session, client, timeout=timeout)

    def close_session(self, session: int) -> None:
        return self._call(self._twin.close_session, session)

    def submit_in_session(
        self, session: int, number: int, changes: Sequence[Any], *, timeout: float | None = None
    ) -> list[Any]:
        return self._call(self._twin.submit_in_session, session, number, changes, timeout=timeout)

    # -- reads

    @property
    def state(self) -> StateT:
        """This member's copy of the state: local, and possibly behind the others' (K8).

        The loop's thread changes it at any time, also while you look: what is more than one quick
        look, such as a loop over a dict, belongs into a ``read``.
        """
        self._bridge.check_process()
        return self._twin.state

    def read(
        self,
        query: Callable[[StateT], AnswerT],
        *,
        consistency: Literal["linearizable", "lease", "local"] = "linearizable",
        max_staleness_seconds: float | None = None,
        timeout: float | None = None,
    ) -> AnswerT:
        return self._bridge.call(
            lambda: self._twin.read(
                query,
                consistency=consistency,
                max_staleness_seconds=max_staleness_seconds,
                timeout=timeout,
            )
        )

    # -- snapshots

    def snapshot(self) -> SnapshotTaken:
        return self._call(self._twin.snapshot)

    # -- being told

    def events(self, *, commits: bool = False) -> EventStream:
        """What happens from this call on, in order, until the participant stops.

        ::

            for event in participant.events():
                ...

        A reader that falls more than ``max_events`` behind loses the oldest and is told how many.

        Arguments:
            commits: Whether ``Committed`` is among them, which costs something for each change.
        """
        stream = self._call(_soon, partial(self._twin.events, commits=commits))
        return EventStream(self._bridge, stream)

    def status(self) -> Status:
        return self._call(_soon, self._twin.status)


async def _soon(function: Callable[[], AnswerT]) -> AnswerT:
    """Call a plain function in the event loop."""
    return function()
