"""The recent history of a participant: one row of measurements per second, and its events.

An operator who opens the page during an incident needs to see how it began. The admin listener
therefore samples continuously and keeps the last minutes. A sample only copies some counters.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from clusterconsensus.admin.administered import AdministeredParticipant
from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.monitoring.event_text import Notice, notice
from clusterconsensus.monitoring.job_health import JobHealth
from clusterconsensus.runtime.status import CatchUp, SnapshotTaken, Status

SAMPLE_SECONDS = 1.0
START_SECONDS = 0.05
"""The polling interval while the participant has not started."""
KEPT_ROWS = 900
KEPT_NOTICES = 200
SNAPSHOT_NOTICE_SECONDS = 60.0
"""The least interval between notices of snapshots, which would otherwise displace all others."""
MAX_UNREAD = 100
"""Updates that are buffered per subscriber. A slow subscriber loses the oldest."""


class Row(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The measurements of one sampling interval.

    Latencies are medians or 99th percentiles in seconds, or None if nothing was measured.
    """

    time: float
    """The Unix time at which the interval ended."""
    master: str
    """The id of the master known to this member; empty if there was none."""
    instance: int
    """The number of the highest promised ballot. Each election raises it."""
    committed: int
    changes_per_second: float
    commit_median: float | None
    commit_p99: float | None
    submit_p99: float | None
    sync_p99: float | None
    lag_p99: float | None
    behind: dict[str, int]
    """On the master: the replication lag in entries of each follower that has responded."""


class History:
    """Records the last minutes of a participant's measurements and events.

    Arguments:
        participant: The participant to sample. It may be started later.
    """

    def __init__(self, participant: AdministeredParticipant) -> None:
        self.participant = participant
        self.job_health = JobHealth(participant)
        self.rows: deque[Row] = deque(maxlen=KEPT_ROWS)
        self.notices: deque[Notice] = deque(maxlen=KEPT_NOTICES)
        self._subscribers: list[asyncio.Queue[Row | Notice]] = []

    async def run(self) -> None:
        """Sample the participant until it stops."""
        participant = self.participant
        while True:
            try:
                stream = participant.events()
                break
            except ParticipantClosedError:
                await asyncio.sleep(START_SECONDS)
        loop = asyncio.get_running_loop()
        before, sampled_at = participant.status(), loop.time()
        running, snapshot_at = True, -math.inf
        try:
            while running:
                try:
                    async with asyncio.timeout_at(sampled_at + SAMPLE_SECONDS):
                        event = await anext(stream)
                    if isinstance(event, CatchUp) and not event.sequence:
                        continue  # a snapshot transfer, whose progress is a finding
                    if isinstance(event, SnapshotTaken):
                        if loop.time() < snapshot_at + SNAPSHOT_NOTICE_SECONDS:
                            continue
                        snapshot_at = loop.time()
                    self._record(notice(time.time(), participant.member.id, event))
                    continue
                except StopAsyncIteration:
                    running = False
                except TimeoutError:
                    pass
                now, seconds = participant.status(), loop.time() - sampled_at
                sampled_at += seconds
                self._record(row_between(before, now, seconds))
                before = now
        finally:
            await stream.aclose()

    def _record(self, update: Row | Notice) -> None:
        if isinstance(update, Row):
            self.rows.append(update)
        else:
            self.notices.append(update)
        for reader in self._subscribers:
            if reader.full():
                reader.get_nowait()
            reader.put_nowait(update)

    @contextmanager
    def reading(self) -> Iterator[asyncio.Queue[Row | Notice]]:
        """Subscribe to new rows and notices for the duration of the block."""
        reader: asyncio.Queue[Row | Notice] = asyncio.Queue(MAX_UNREAD)
        self._subscribers.append(reader)
        try:
            yield reader
        finally:
            self._subscribers.remove(reader)


def row_between(before: Status, now: Status, seconds: float) -> Row:
    """Compute the row for the interval between two statuses of one participant."""
    measured = {
        name: distribution.since(before.measures[name])
        for name, distribution in now.measures.items()
    }

    def p99(name: str) -> float | None:
        return measured[name].quantile(0.99)

    return Row(
        time=time.time(),
        master="" if now.master is None else now.master.id,
        instance=now.promised.instance,
        committed=now.commit_sequence,
        changes_per_second=measured["entry_changes"].total / seconds,
        commit_median=measured["commit_seconds"].quantile(0.5),
        commit_p99=p99("commit_seconds"),
        submit_p99=p99("submit_seconds"),
        sync_p99=p99("sync_seconds"),
        lag_p99=p99("lag_seconds"),
        behind=now.behind(),
    )
