"""Waiting in line: the order of all who want something that not everybody can have at once.

Each who waits has a key of its own, on a lease of its own. The order of the keys' creation is the
order of the line, the same for everybody who looks; and as keys only ever vanish from the line or
are added at its end, who has once come to the front stays there. So each can decide by itself
whether it is its turn, from any one view of the line, and all agree.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from clusterconsensus.printable import printable
from clusterconsensus.store.errors import CompactedError, LeaseLostError, LeaseNotFoundError
from clusterconsensus.store.lease import Lease
from clusterconsensus.store.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    KeyValue,
    Put,
    Range,
    RangeResult,
    SortOrder,
    SortTarget,
)
from clusterconsensus.store.recipes.lease_guard import Guarded

if TYPE_CHECKING:
    from clusterconsensus.store.api import BaseStore

logger = logging.getLogger("clusterconsensus.store")

TELL_SECONDS = 10.0
"""Who waits for longer is told for whom."""

Admits = Callable[[list[KeyValue]], bool]
"""Whether it is one's turn, given those who are before one in the line, the first one first."""


def everybody_in(line: bytes) -> Range:
    """All places of a line, the first one first, and of lines with a longer name."""
    return Range(
        line,
        line[:-1] + b"0",  # a line ends in "/", which is followed by "0"
        sort_order=SortOrder.ASCEND,
        sort_target=SortTarget.CREATE,
    )


class Place:
    """A place in a line: kept by a lease until ``leave``."""

    def __init__(self, verbs: BaseStore, line: bytes, value: bytes, lease: Lease) -> None:
        self.lease = lease
        self.key = line + f"{lease.id:016x}".encode()
        self.value = value
        self.revision = 0
        """In which revision this place was taken. It only grows along the line: a fencing token."""
        self._verbs = verbs
        self._line = line

    @classmethod
    async def take(
        cls,
        verbs: BaseStore,
        line: bytes,
        value: bytes,
        ttl: float,
        admits: Admits,
        joined: Callable[[], None],
        ask_seconds: float | None = None,
    ) -> Place:
        """Join the end of the line and wait for one's turn. Who loses the place meanwhile, because
        the process was frozen or cut off, joins again.

        Arguments:
            joined: Is called where one has to wait.
            ask_seconds: How long each call may take that asks for the place.

        **Cancellation** leaves the line.
        """
        while True:
            lease = Lease(verbs, ttl)
            await lease.start(timeout=ask_seconds)
            place = cls(verbs, line, value, lease)
            try:
                await place._wait(admits, joined, ask_seconds)
                lease.check()
            except (LeaseLostError, LeaseNotFoundError):
                verbs.spawn(lease.end())
            except BaseException:
                verbs.spawn(lease.end())
                raise
            else:
                return place

    async def leave(self) -> None:
        """Let the next one go on."""
        await self.lease.end()

    def _ahead_in(self, line: Sequence[KeyValue]) -> list[KeyValue]:
        """Who is before this place."""
        ahead: list[KeyValue] = []
        for kv in line:
            if kv.key == self.key:
                self.revision = kv.create_revision
                return ahead
            if b"/" not in kv.key[len(self._line) :]:  # else it is of a line with a longer name
                ahead.append(kv)
        raise LeaseLostError(f"the place {self.key.decode()} was taken away")

    async def _wait(
        self, admits: Admits, joined: Callable[[], None], ask_seconds: float | None
    ) -> None:
        free = Compare(self.key, CompareTarget.CREATE, CompareResult.EQUAL, 0)
        everybody = everybody_in(self._line)
        found = await self._verbs.transaction(
            [free],
            [Put(self.key, self.value, self.lease.id), everybody],
            [everybody],
            timeout=ask_seconds,
        )
        line = found.responses[-1]
        assert isinstance(line, RangeResult)
        revision, ahead = found.revision, self._ahead_in(line.kvs)
        if admits(ahead):
            return
        joined()
        telling = asyncio.get_running_loop().call_later(TELL_SECONDS, lambda: self._tell(ahead[0]))
        try:
            with Guarded(self.lease):
                while not admits(ahead):
                    revision, ahead = await self._next_view(everybody, revision, ahead, admits)
        finally:
            telling.cancel()

    async def _next_view(
        self, everybody: Range, revision: int, ahead: list[KeyValue], admits: Admits
    ) -> tuple[int, list[KeyValue]]:
        """Follow the line until it admits this place, or history no longer reaches back."""
        asked = Range(everybody.key, everybody.range_end, revision=revision + 1)
        watch = self._verbs.watch_range(asked)
        try:
            while not admits(ahead):
                revision, events = await anext(watch)
                gone = {event.kv.key for event in events if event.deleted}
                if self.key in gone:
                    raise LeaseLostError(f"the place {self.key.decode()} was taken away")
                ahead = [kv for kv in ahead if kv.key not in gone]
        except CompactedError:  # a snapshot took the place of the history: look again
            now = await self._verbs.ask(everybody)
            revision, ahead = now.revision, self._ahead_in(now.kvs)
        finally:
            await watch.aclose()
        return revision, ahead

    def _tell(self, first: KeyValue) -> None:
        """Whoever waits for what it holds itself, by another task, waits for ever."""
        is_here = first.lease in self._verbs.leases
        logger.info(
            "waiting for %s since %.0f s; %s%s has it",
            printable(self._line.decode(errors="replace")),
            TELL_SECONDS,
            printable(first.value.decode(errors="replace")) or "somebody",
            " in this very process" if is_here else "",
        )
