"""A number that everybody can add to; each addition counts once and tells its sum."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from clusterconsensus.store.keys import Text, encoded
from clusterconsensus.store.operations import Compare, CompareResult, CompareTarget, Put

if TYPE_CHECKING:
    from clusterconsensus.store.api import BaseStore


class Counter:
    """
    ::

        number = await store.counter("orders").add(1)

    Additions that wait here at the same time go into one transaction, so that many of them do not
    stand in each other's way.
    """

    def __init__(self, verbs: BaseStore, name: Text) -> None:
        self._verbs = verbs
        self._key = b"counter/" + encoded(name)
        self._waiting: list[tuple[int, asyncio.Future[int]]] = []
        self._adding: asyncio.Task[None] | None = None

    async def value(self) -> int:
        """The current sum; 0 at first."""
        return int(await self._verbs.get(self._key) or 0)

    async def add(self, amount: int = 1) -> int:
        """Add, and return the sum right after that.

        **Cancellation**: it may have been added, or may yet be.
        """
        if not isinstance(amount, int):
            raise TypeError(f"a counter adds whole numbers, not {amount!r:.80}")
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._waiting.append((amount, future))
        if self._adding is None or self._adding.done():
            self._adding = asyncio.create_task(self._add_waiting())
        return await asyncio.shield(future)

    async def _add_waiting(self) -> None:
        while self._waiting:
            taken, self._waiting = self._waiting, []
            try:
                total = await self._add(sum(amount for amount, _ in taken))
            except Exception as error:
                for _, future in taken:
                    if not future.cancelled():
                        future.set_exception(error)
                        future.exception()  # whoever waited may have left
                continue
            for amount, future in reversed(taken):
                if not future.cancelled():
                    future.set_result(total)
                total -= amount

    async def _add(self, amount: int) -> int:
        """Add all at once; again whenever somebody else was quicker."""
        while True:
            entry = await self._verbs.entry(self._key)
            total = amount + (int(entry.value) if entry else 0)
            seen = entry.mod_revision if entry else 0
            same = Compare(self._key, CompareTarget.MOD, CompareResult.EQUAL, seen)
            result = await self._verbs.transaction([same], [Put(self._key, str(total).encode())])
            if result.succeeded:
                return total
