"""``StoreClient``: a store from outside, for programs that are no members of its cluster."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Any, Self

import msgspec

from clusterconsensus.client import Client
from clusterconsensus.errors import ApplyError, ConsensusError, OutcomeUnknownError
from clusterconsensus.runtime.environment import boot_seconds
from clusterconsensus.store.api import BaseStore, Consistency, WatchStream
from clusterconsensus.store.codec import follow_result, result_of
from clusterconsensus.store.errors import refusal
from clusterconsensus.store.operations import (
    Change,
    Event,
    Follow,
    FollowResult,
    Range,
    RangeResult,
    Result,
)
from clusterconsensus.store.validation import check, check_question

FOLLOW_SECONDS = 5.0
"""How long a member waits for events before it says that there were none. Twice as long it is given
to answer, before the next one is asked."""


class StoreClient(BaseStore):
    """The verbs and recipes of a ``Store``, over HTTP to any of its members.

    ::

        async with StoreClient(["10.0.0.1:8001", "10.0.0.2:8001"]) as store:
            async with store.lock("nightly-import"):
                ...

    Arguments:
        addresses: Where members answer HTTP.
        cluster: The cluster's name.
        options: What else ``Client`` takes: ``tls``, ``timeout``, ``name``.
    """

    def __init__(self, addresses: Sequence[str], cluster: str = "store", **options: Any) -> None:
        super().__init__()
        self._client = Client(addresses, cluster, **options)
        self._follow_timeout = 2 * FOLLOW_SECONDS * len(addresses)
        self._beginnings: set[asyncio.Task[int]] = set()
        """Of watches that have just been opened: from where on each tells."""

    async def start(self) -> None:
        """Be ready to ask."""
        await self._client.__aenter__()

    async def aclose(self) -> None:
        """Let go of everything that is held here, and close the connections."""
        await self.settle()
        await self._client.aclose()

    def now(self) -> float:
        return boot_seconds()

    async def change(self, change: Change, *, timeout: float | None = None) -> Result:
        check(change)
        if self._beginnings:
            # A watch tells what is changed behind it.
            await asyncio.wait(self._beginnings, timeout=timeout)
        try:
            fields = await self._client.submit(msgspec.to_builtins(change), timeout=timeout)
        except ApplyError as error:
            raise refusal(error) from None
        except OutcomeUnknownError as error:
            error.typed = partial(result_of, change)
            raise
        result: Result = result_of(change, fields)
        return result

    async def retry(self, error: OutcomeUnknownError, *, timeout: float | None = None) -> Result:
        """See ``BaseStore``."""
        [found] = await self._client.retry(error, timeout=timeout)
        if isinstance(found, ApplyError):
            raise refusal(found)
        result: Result = found if error.typed is None else error.typed(found)
        return result

    async def ask_all(
        self,
        questions: Sequence[Range],
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> list[RangeResult]:
        for question in questions:
            check_question(question)
        found = await self._client.read(
            msgspec.to_builtins(questions), consistency=consistency, timeout=timeout
        )
        return [result_of(*each) for each in zip(questions, found, strict=True)]

    def watch_range(self, question: Range) -> WatchStream:
        check_question(question)
        return _Polling(self, question)

    async def follow(self, question: Follow) -> FollowResult:
        """What a member tells of what comes next."""
        return follow_result(
            await self._client.read(
                msgspec.to_builtins(question), consistency="local", timeout=self._follow_timeout
            )
        )

    def begin_now(self, question: Range) -> asyncio.Task[int]:
        """Find out which revision is the next one."""

        async def ask() -> int:
            asked = msgspec.structs.replace(question, revision=0, count_only=True)
            return (await self.ask(asked)).revision + 1

        task = asyncio.create_task(ask())
        self._beginnings.add(task)
        task.add_done_callback(self._beginnings.discard)
        task.add_done_callback(lambda done: done.cancelled() or done.exception())  # heard or not
        return task


class _Polling:
    """A watch that asks one member after the other for what comes next."""

    def __init__(self, store: StoreClient, question: Range) -> None:
        self._store = store
        self._question = question
        self._next = question.revision
        self._beginning = None if question.revision else store.begin_now(question)
        self._told: deque[tuple[int, tuple[Event, ...]]] = deque()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[int, tuple[Event, ...]]:
        if self._beginning is not None:
            try:
                self._next = await asyncio.shield(self._beginning)
            except ConsensusError:
                self._beginning = self._store.begin_now(self._question)  # for whoever asks again
                raise
            self._beginning = None
        while not self._told:
            asked = Follow(self._question.key, self._question.range_end, self._next, FOLLOW_SECONDS)
            found = await self._store.follow(asked)
            self._told.extend(found.revisions)
            self._next = found.next
        return self._told.popleft()

    async def aclose(self) -> None:
        """Nothing is held anywhere."""
        if self._beginning is not None:
            self._beginning.cancel()
