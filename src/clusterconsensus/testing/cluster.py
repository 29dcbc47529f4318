"""An end-to-end failover test of a small cluster on the transport under test."""

from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec

from clusterconsensus.consensus.types import Member
from clusterconsensus.participant import Participant
from clusterconsensus.settings import KIB, Settings
from clusterconsensus.state import Context, Readable
from clusterconsensus.testing.suite import require
from clusterconsensus.transport.base import Transport

QUICK = Settings(
    heartbeat_seconds=0.05,
    election_timeout_seconds=0.5,
    disk_timeout_seconds=10.0,
    retry_seconds=0.2,
    submit_timeout_seconds=30.0,
    read_timeout_seconds=30.0,
    segment_bytes=256 * KIB,
)
CHANGES = 20
"""The number of changes submitted before the failover, and again after it."""


class Written:
    """A state machine that records every change."""

    def __init__(self) -> None:
        self.changes: list[str] = []

    def apply(self, change: str, context: Context) -> int:
        self.changes.append(change)
        return len(self.changes)

    def snapshot(self) -> bytes:
        return msgspec.json.encode(self.changes)

    def install(self, snapshot: Readable) -> None:
        self.changes = msgspec.json.decode(snapshot.read())


async def live_through_a_failover(
    members: Sequence[Member], make: Callable[[str, str], Transport], directory: Path
) -> None:
    """Create a cluster, write through every member, stop the master, write again and verify.

    Raises:
        ConformanceError: a change was lost, or applied twice.
        ConsensusError: an operation timed out.
    """
    async with AsyncExitStack() as stack:
        participants: list[Participant[Written]] = []
        for member in members:
            transport = make(member.address, member.id)
            largest = min(Settings().max_message_bytes, transport.max_message_bytes)
            participants.append(
                await stack.enter_async_context(
                    Participant(
                        cluster="suite",
                        member=member,
                        state=Written(),
                        directory=directory / member.id,
                        transport=transport,
                        settings=settings_for(largest),
                    )
                )
            )
        first, *others = participants
        await first.init_master()
        for member in members[1:]:
            await first.add_participant(member)
        expected = [f"change {number}" for number in range(2 * CHANGES)]
        for number in range(CHANGES):
            await participants[number % len(participants)].submit(expected[number])
        await first.aclose()
        for number in range(CHANGES, 2 * CHANGES):
            await others[number % len(others)].submit(expected[number])
        for participant in others:
            found = await participant.read(lambda state: list(state.changes))
            require(found == expected, f"submitted {expected}, but the state contains {found}")


def settings_for(max_message_bytes: int) -> Settings:
    """Return test settings that fit a transport's message size limit."""
    fit = (max_message_bytes - 64 * KIB) // 2
    return msgspec.structs.replace(
        QUICK,
        max_message_bytes=max_message_bytes,
        max_change_bytes=min(QUICK.max_change_bytes, fit),
        max_batch_bytes=min(QUICK.max_batch_bytes, fit),
    )
