"""Waiting for each other."""

from __future__ import annotations

import contextlib
from types import TracebackType
from typing import TYPE_CHECKING, Self

from clusterconsensus.store.errors import CompactedError
from clusterconsensus.store.keys import Text, encoded
from clusterconsensus.store.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    Delete,
    Range,
)
from clusterconsensus.store.recipes.group import Group

if TYPE_CHECKING:
    from clusterconsensus.store.api import BaseStore


class Barrier:
    """Holds everybody up who waits, from ``raise_`` until ``lower``."""

    def __init__(self, verbs: BaseStore, name: Text) -> None:
        self._verbs = verbs
        self._key = b"barrier/" + encoded(name)

    async def raise_(self) -> None:
        """Make later calls of ``wait`` wait."""
        await self._verbs.put(self._key, b"")

    async def lower(self) -> None:
        """Let all that wait continue."""
        await self._verbs.delete(self._key)

    async def wait(self) -> None:
        """Return as soon as the barrier is down, or was for a moment."""
        while True:
            found = await self._verbs.ask(Range(self._key))
            if not found.kvs:
                return
            async with contextlib.aclosing(
                self._verbs.watch(self._key, revision=found.revision + 1)
            ) as watch:
                try:
                    _, events = await anext(watch)
                except CompactedError:
                    continue  # a snapshot took the place of the history: look again
            if any(event.deleted for event in events):
                return


class DoubleBarrier:
    """``count`` processes begin together and end together.

    ::

        async with store.double_barrier("round", count=3, name="host-a"):
            ...  # runs only once three are here, and no one leaves before all are done
    """

    # The key ``ready`` stands for a round: whoever finds all gone removes it, and only then can be
    # here again. So one who looks later knows that its round is over, whoever has come meanwhile.

    def __init__(
        self, verbs: BaseStore, barrier: Text, count: int, name: str, ttl: float = 10.0
    ) -> None:
        if count < 1:
            raise ValueError(f"a barrier is for at least 1, not {count}")
        self._verbs = verbs
        self._ready = b"barrier/" + encoded(barrier) + b"/ready"
        self._group = Group(verbs, b"barrier/" + encoded(barrier), ttl)
        self._count = count
        self._presence = self._group.join(name)
        self._round = 0

    async def __aenter__(self) -> Self:
        await self._presence.__aenter__()
        try:
            async with contextlib.aclosing(self._group.watch()) as watch:
                async for present in watch:
                    self._round = await self._current_round()
                    if not self._round and len(present) >= self._count:
                        await self._verbs.put(self._ready, b"")
                        self._round = await self._current_round()
                    if self._round:
                        break  # all are here, or were and one has gone on already
        except BaseException:
            self._verbs.spawn(self._presence.__aexit__(None, None, None))
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._presence.__aexit__(kind, error, traceback)
        async with contextlib.aclosing(self._group.watch()) as watch:
            async for present in watch:
                if not present or await self._current_round() != self._round:
                    break
        await self._end(self._round)

    async def _current_round(self) -> int:
        """The revision in which it began; 0 if none has. One of which nobody is left, because all
        have died, is over."""
        ready, present = await self._verbs.ask_all([Range(self._ready), self._group.all_of_it])
        if not ready.kvs:
            return 0
        began = ready.kvs[0].create_revision
        if any(kv.create_revision < began for kv in present.kvs):
            return began
        await self._end(began)
        return 0

    async def _end(self, began: int) -> None:
        still = Compare(self._ready, CompareTarget.CREATE, CompareResult.EQUAL, began)
        await self._verbs.transaction([still], [Delete(self._ready)])
