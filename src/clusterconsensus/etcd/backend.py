"""The services' shared backend: the store, the member's identity, and etcd's rules for waiting."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import blake2b

from msgspec.structs import replace

from clusterconsensus.errors import ConsensusError
from clusterconsensus.etcd.budget import TimeSlicer
from clusterconsensus.etcd.errors import LEADER_FAILED, NO_LEADER, Code, EtcdError, translated
from clusterconsensus.etcd.leader import LeaderMonitor
from clusterconsensus.etcd.schema import messages
from clusterconsensus.runtime.status import Status
from clusterconsensus.store.local import StoreOnParticipant
from clusterconsensus.store.member.restart_gate import may_have_ttl, ranges_read_by
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.model.errors import QuotaExceededError
from clusterconsensus.store.model.operations import Change, Range, RangeResult, Result, Transaction

LEADERLESS_ELECTIONS = 1.5
"""How many election timeouts a request waits for a leader. Clients have other members to try."""

STATUS_SECONDS = 0.2
"""The maximum age of the cached status."""


def number_of(name: str) -> int:
    """Return the numeric id that etcd's clients see for a name. It is equal on all members."""
    return int.from_bytes(blake2b(name.encode(), digest_size=8).digest(), "big") or 1


class Backend:
    """One member of a store, as etcd's clients see it. Its methods raise ``EtcdError``."""

    def __init__(self, store: StoreOnParticipant) -> None:
        self.store = store
        self.slicer = TimeSlicer()
        self.leader = LeaderMonitor(lambda: store.participant.has_master)
        self.election_seconds = store.participant.settings.election_timeout_seconds
        self._leaderless_seconds = max(1.0, LEADERLESS_ELECTIONS * self.election_seconds)
        self._timeout_seconds = 5 + 2 * self.election_seconds  # as in etcd
        self._status: Status | None = None
        self._status_at = -math.inf
        self._term = self._cluster_id = self._member_id = 0
        self._refused_at: tuple[int, int] | None = None
        """The quota and the size of the store when the quota last refused a write here."""

    @property
    def state(self) -> StoreState:
        """This member's copy of the store."""
        return self.store.state

    def is_leaderless_for(self, seconds: float) -> bool:
        """Return whether the member has had no leader for at least this long."""
        with contextlib.suppress(EtcdError):  # the member has stopped, which the call reports
            if not self.store.participant.has_master:
                status = self.status()
                return status.master is None and status.master_unchanged_seconds >= seconds
        return False

    def status(self, *, fresh: bool = False) -> Status:
        """Return the member's status, which may be ``STATUS_SECONDS`` old unless ``fresh``."""
        now = self.store.now()
        if self._status is None or fresh or now - self._status_at > STATUS_SECONDS:
            try:
                self._status = status = self.store.participant.status()
            except ConsensusError as error:
                raise translated(error) from error
            self._status_at = now if status.cluster_id else -math.inf
            self._cluster_id = number_of(status.cluster_id)
            self._member_id = number_of(f"{status.member.id}@{status.disk_id}")
            # Clients treat a member as stale when its term decreases.
            self._term = max(self._term, status.promised.instance, status.ballot.instance)
        return self._status

    def header(self, revision: int | None = None) -> messages.ResponseHeader:
        """Return a response header. The default revision is the current one; 0 omits it."""
        # A full status is costly, and a header's other fields change only together with the term.
        if self._status_at == -math.inf or self.store.participant.client_access.term() > self._term:
            self.status(fresh=True)
        return messages.ResponseHeader(
            cluster_id=self._cluster_id,
            member_id=self._member_id,
            revision=self.state.space.revision if revision is None else revision,
            raft_term=self._term,
        )

    def name_of(self, number: int) -> str:
        """Return the name of the member with a numeric id."""
        for seat in self.status(fresh=True).members:
            if number_of(seat.incarnation) == number:
                return seat.id
        raise EtcdError(Code.NOT_FOUND, "etcdserver: member not found")

    def is_out_of_space(self) -> bool:
        """Return whether the NOSPACE alarm is on.

        It is on while the disk or the store is full. The quota refuses a large write before the
        store is entirely full, so it is also on from then until the store shrinks.
        """
        state = self.state
        if self._refused_at is not None:
            quota, size = self._refused_at
            if state.quota_bytes != quota or state.size_bytes < size:
                self._refused_at = None
        return self._refused_at is not None or state.is_full or self.status().disk_full

    async def change(self, change: Change) -> Result:
        """Apply a change and return its result."""
        try:
            return await self.in_time(
                lambda: self.store.change(change, timeout=self._timeout_seconds)
            )
        except EtcdError as error:
            if isinstance(error.__cause__, QuotaExceededError) and not self.state.is_full:
                self._refused_at = self.state.quota_bytes, self.state.size_bytes
            raise

    async def ask(self, query: Range, *, serializable: bool = False) -> RangeResult:
        """Read a range."""
        return await self.look(
            lambda state: state.read_ranges([query])[0],
            request=query,
            serializable=serializable,
            paced=bool(query.range_end or query.revision),
        )

    async def look[ResultT](
        self,
        read: Callable[[StoreState], ResultT],
        *,
        request: Range | Transaction | None = None,
        serializable: bool = False,
        paced: bool = True,
    ) -> ResultT:
        """Call ``read`` with the current state.

        Arguments:
            request: What ``read`` executes, if it returns keys that can expire.
            serializable: Use the local state. While there is a leader, it includes every write
                that this member has acknowledged.
            paced: False if ``read`` takes constant time.
        """
        if not serializable:
            await self.catch_up()
        elif (
            self.store.known_revision > self.state.space.revision
            and self.store.participant.has_master
        ):
            with contextlib.suppress(EtcdError):  # the leader has just failed
                await self.catch_up()
        ranges = ranges_read_by([request]) if request and self.state.may_have_expired_keys else []
        if ranges and may_have_ttl(self.state, ranges):
            # The store's own read deletes the keys that have expired during a stop.
            counts = [replace(each, count_only=True) for each in ranges]
            await self._while_led(
                self.store.ask_all(counts, timeout=self._timeout_seconds), NO_LEADER
            )
        if paced:
            await self.slicer.pace()
        try:
            return read(self.state)
        except ConsensusError as error:
            raise translated(error) from error

    async def catch_up(self) -> None:
        """Wait until this member has applied every write that the cluster has acknowledged."""
        await self._while_led(
            self.store.participant.read(lambda _: None, timeout=self._timeout_seconds), NO_LEADER
        )

    async def in_time[ResultT](self, call: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Make a call that changes the cluster, once there is a leader.

        Clients take "no leader" to mean that nothing happened, so that error is only raised before
        the call starts. Losing the leader afterwards is reported as a timeout.
        """
        if not self.store.participant.has_master:
            await self._while_led(self.store.participant.wait_for_master(), NO_LEADER)
        return await self._while_led(call(), LEADER_FAILED)

    async def _while_led[ResultT](self, call: Awaitable[ResultT], failure: str) -> ResultT:
        """Await a call, or fail with the text ``failure`` after too long without a leader."""
        deadline = asyncio.timeout(None)
        expire = partial(deadline.reschedule, 0)
        try:
            async with deadline:
                self.leader.add(expire, self._leaderless_seconds)
                return await call
        except TimeoutError:
            raise EtcdError(Code.UNAVAILABLE, failure) from None
        except ConsensusError as error:
            raise translated(error) from error
        finally:
            self.leader.discard(expire)
            del deadline, expire  # they refer to the task, whose cancellation keeps this frame
