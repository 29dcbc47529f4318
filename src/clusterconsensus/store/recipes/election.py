"""One leader at a time, and everybody else is told who it is."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING

from clusterconsensus.store.errors import CompactedError
from clusterconsensus.store.keys import Text, encoded
from clusterconsensus.store.operations import (
    KeyValue,
    Range,
    RangeResult,
    SortOrder,
    SortTarget,
)
from clusterconsensus.store.recipes.lock import BaseLock

if TYPE_CHECKING:
    from clusterconsensus.store.api import BaseStore


class Term(BaseLock):
    """One term as the leader, for as long as its ``async with`` lasts.

    The body is cancelled if the term ends before. ``token`` is higher in each later term.
    """

    line = b"election/"


class Election:
    """Candidates lead one after the other, in the order in which they came.

    ::

        async with store.election("scheduler").lead("host-a") as term:
            await run_jobs(fence=term.token)
    """

    def __init__(self, verbs: BaseStore, name: Text, ttl: float = 10.0) -> None:
        self._verbs = verbs
        self._name = encoded(name)
        self._ttl = ttl
        line = Term.line + self._name + b"/"
        self._line = Range(
            line,
            line[:-1] + b"0",
            sort_order=SortOrder.ASCEND,
            sort_target=SortTarget.CREATE,
        )

    def lead(self, value: Text = b"") -> Term:
        """Stand for election, and show ``value`` to the others while leading."""
        return Term(self._verbs, self._name, self._ttl, value)

    async def leader(self) -> bytes | None:
        """The value of the current leader, or None if there is none."""
        first = self._first_of(await self._verbs.ask(self._line))
        return None if first is None else first.value

    def _first_of(self, found: RangeResult) -> KeyValue | None:
        """Who leads. What has another slash is of an election with a longer name."""
        skip = len(self._line.key)
        return next((kv for kv in found.kvs if b"/" not in kv.key[skip:]), None)

    async def observe(self) -> AsyncGenerator[bytes | None, None]:
        """The current leader's value, then each later one's; None while there is no leader.

        A very short term may be left out.
        """
        told: KeyValue | None = None
        is_told = False
        while True:
            found = await self._verbs.ask(self._line)
            leader = self._first_of(found)
            if not is_told or leader != told:
                told, is_told = leader, True
                yield None if leader is None else leader.value
            # The next one leads as soon as this key has gone; without one, when any key comes.
            key, end = (leader.key, b"") if leader else (self._line.key, self._line.range_end)
            watch = self._verbs.watch_range(Range(key, end, revision=found.revision + 1))
            try:
                await anext(watch)
            except CompactedError:
                pass  # a snapshot took the place of the history: look again
            finally:
                await watch.aclose()
