"""The child process of ``expiry``: a store member, whose public methods are the commands."""

import asyncio
import sys
from collections.abc import Awaitable
from time import monotonic

from bench.engine.cluster.child import serve
from bench.large_state.expiry.run import PATIENCE_SECONDS, TTL_SECONDS
from bench.support.processes import BenchError, Command, die_with_parent
from bench.support.workload import VALUE, closed_loop
from clusterconsensus import Participant
from clusterconsensus.store import StoreCodec, StoreOnParticipant, StoreState
from clusterconsensus.store.model.atomic_operations import Enqueue
from clusterconsensus.store.model.layout import waiter_name
from clusterconsensus.store.model.operations import GrantLease

OUTSTANDING = 512
POLL_SECONDS = 0.01
CLEANUP_SECONDS = 2.0
DEAD_LEASE = 2**62


class Member:
    """One member, and the workloads that run inside its process."""

    def __init__(self, kind: str, id: str, directory: str, *addresses: str) -> None:
        self._kind = kind
        self._skipped = 0.0
        self._state = StoreState()
        self.participant = Participant(
            cluster="bench",
            member=id,
            members=dict(zip("abc", addresses, strict=True)),
            state=self._state,
            codec=StoreCodec(),
            directory=directory,
        )
        self.store = StoreOnParticipant(
            self.participant, self._state, clock=lambda: monotonic() + self._skipped
        )

    async def lead(self, command: Command) -> None:
        """Become the master."""
        await self.participant.wait_for_master()
        await self.store.put("probe", "", timeout=PATIENCE_SECONDS)
        if not self.participant.is_master:
            await self.participant.transfer_master(self.participant.member.id, timeout=60)

    async def fill(self, command: Command) -> None:
        """Write ``count`` keys."""

        async def put(number: int) -> None:
            key = f"session/{number * 2654435761 % 2**32:08x}/data"
            if self._kind == "leased":
                await self.store.change(GrantLease(number + 1, TTL_SECONDS), timeout=60)
                await self.store.put(key, VALUE, lease=number + 1, timeout=60)
            else:
                ttl = TTL_SECONDS if self._kind == "ttl" else None
                await self.store.put(key, VALUE, ttl=ttl, timeout=60)

        load = await closed_loop(put, outstanding=OUTSTANDING, count=command.count)
        if load.failures:
            raise BenchError(f"{load.failures} puts failed, the first with {load.first_error}")

    async def longest_write(self, command: Command) -> float:
        """Time writes for ``seconds``."""
        return await self._longest_write_during(asyncio.sleep(command.seconds))

    async def snapshot(self, command: Command) -> None:
        """Take a snapshot, and allow time for the deletion of the files that it replaces."""
        await self.participant.snapshot()
        await asyncio.sleep(CLEANUP_SECONDS)

    async def longest_write_during_snapshot(self, command: Command) -> float:
        """Time writes while this member takes a snapshot."""
        return await self._longest_write_during(self.snapshot(command))

    async def _longest_write_during(self, work: Awaitable[None]) -> float:
        """Return the longest time from when a put was due until it was acknowledged."""
        longest, task = 0.0, asyncio.ensure_future(work)
        while not task.done():
            due = monotonic() + POLL_SECONDS
            await asyncio.sleep(POLL_SECONDS)
            await self.store.put("probe", "", timeout=60)
            longest = max(longest, monotonic() - due)
        await task
        return longest

    async def quota_of_deleted_keys(self, command: Command) -> int:
        """Return by how much the store has grown after expiring keys were put and deleted."""
        before, keys = self._state.size_bytes, [f"login/{n}" for n in range(command.count)]
        await asyncio.gather(*(self.store.put(key, VALUE, ttl=TTL_SECONDS) for key in keys))
        await asyncio.gather(*map(self.store.delete, keys))
        return self._state.size_bytes - before

    async def skip_ttl(self, command: Command) -> None:
        """Make all keys due."""
        self._skipped += TTL_SECONDS

    async def mass_expiry(self, command: Command) -> dict[str, float]:
        """Time a rate limit and a dead holder's lock while the keys expire."""
        keys = len(self._state.space.keys)
        while len(self._state.space.keys) >= keys:  # noqa: ASYNC110 - a watch would add load
            await asyncio.sleep(POLL_SECONDS)
        reset, late, total = await asyncio.gather(self._reset(), self._lateness(), self._sweep())
        return {"rate_limit_of_1_s_resets": reset, "dead_lock_is_late": late, "duration": total}

    async def _reset(self) -> float:
        counter, began = self.store.counter("rate", ttl=1), monotonic()
        await counter.add()
        while await counter.add() > 1:  # noqa: ASYNC110 - requests keep arriving
            await asyncio.sleep(POLL_SECONDS)
        return monotonic() - began

    async def _lateness(self) -> float:
        ends_at = monotonic() + 1
        await self.store.change(Enqueue(b"lock/x/", waiter_name(DEAD_LEASE), b"", DEAD_LEASE, 1))
        async with self.store.lock("x"):
            return monotonic() - ends_at

    async def _sweep(self) -> float:
        began = monotonic()
        while self._state.space.keys.count(b"session/", b"session0"):  # noqa: ASYNC110
            await asyncio.sleep(10 * POLL_SECONDS)
        return monotonic() - began


async def _main() -> None:
    member = Member(*sys.argv[2:])
    async with member.participant, member.store:
        await serve(lambda command: getattr(member, command.do)(command))


if __name__ == "__main__":
    die_with_parent()
    asyncio.run(_main())
