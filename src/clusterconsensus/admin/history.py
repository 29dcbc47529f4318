"""What lately happened to one participant: a row of numbers each second, a notice of each event.

Whoever looks at three in the morning wants to see how it began. So the admin listener looks all the
time, and keeps the last minutes; a look costs a copy of some counts.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgspec

from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.monitoring.event_text import Notice, notice
from clusterconsensus.participant import Participant
from clusterconsensus.runtime.status import Status

LOOK_SECONDS = 1.0
START_SECONDS = 0.05
"""Between two looks at a participant that is not started yet."""
KEPT_ROWS = 900
KEPT_NOTICES = 200
MAX_UNREAD = 100
"""What waits for one reader; a slower one loses the oldest."""


class Row(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """About one second of a participant. Times are in seconds, a median or a 99th percentile; None
    where nothing was measured."""

    time: float
    """When it ended, since the Unix epoch."""
    master: str
    """Who led, as far as was known here; empty if nobody."""
    instance: int
    """Of the highest ballot promised: each election raises it."""
    committed: int
    changes_per_second: float
    commit_median: float | None
    commit_p99: float | None
    submit_p99: float | None
    sync_p99: float | None
    lag_p99: float | None
    behind: dict[str, int]
    """On a master: how many entries each other member lacks on its disk, as soon as it has said."""


class History:
    """The last minutes of one participant, which may be started later.

    Arguments:
        participant: Whom to look at.
    """

    def __init__(self, participant: Participant[Any]) -> None:
        self.participant = participant
        self.rows: deque[Row] = deque(maxlen=KEPT_ROWS)
        self.notices: deque[Notice] = deque(maxlen=KEPT_NOTICES)
        self._readers: list[asyncio.Queue[Row | Notice]] = []

    async def run(self) -> None:
        """Look until the participant has stopped."""
        participant = self.participant
        while True:
            try:
                stream = participant.events()
                break
            except ParticipantClosedError:
                await asyncio.sleep(START_SECONDS)
        loop = asyncio.get_running_loop()
        before, looked_at = participant.status(), loop.time()
        running = True
        try:
            while running:
                try:
                    async with asyncio.timeout_at(looked_at + LOOK_SECONDS):
                        event = await anext(stream)
                    self._keep(notice(time.time(), participant.member.id, event))
                    continue
                except StopAsyncIteration:
                    running = False
                except TimeoutError:
                    pass
                now, seconds = participant.status(), loop.time() - looked_at
                looked_at += seconds
                self._keep(row_between(before, now, seconds))
                before = now
        finally:
            await stream.aclose()

    def _keep(self, news: Row | Notice) -> None:
        if isinstance(news, Row):
            self.rows.append(news)
        else:
            self.notices.append(news)
        for reader in self._readers:
            if reader.full():
                reader.get_nowait()
            reader.put_nowait(news)

    @contextmanager
    def reading(self) -> Iterator[asyncio.Queue[Row | Notice]]:
        """A queue of what comes from now on."""
        reader: asyncio.Queue[Row | Notice] = asyncio.Queue(MAX_UNREAD)
        self._readers.append(reader)
        try:
            yield reader
        finally:
            self._readers.remove(reader)


def row_between(before: Status, now: Status, seconds: float) -> Row:
    """What happened between two looks at one participant."""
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
