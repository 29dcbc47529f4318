"""etcd's Watch service: many watches on one stream."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from clusterconsensus.errors import ConsensusError
from clusterconsensus.etcd import translate
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.errors import translated
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.api import WatchStream
from clusterconsensus.store.errors import CompactedError
from clusterconsensus.store.operations import Range

MAX_WAITING_RESPONSES = 64
"""Responses that wait for a client; then its watches wait, and read history when it goes on."""

PROGRESS_SECONDS = 600.0
"""How often a watch that asked for it is told that nothing has happened."""


class Watches:
    """Watch."""

    def __init__(self, node: Backend) -> None:
        self._node = node

    async def watch(self, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        """Answer one stream."""
        stream = _Stream(self._node)
        hearing = asyncio.create_task(stream.run(stream.hear, requests))
        try:
            while True:
                response = await stream.responses.get()
                if response is None:
                    return
                if isinstance(response, Exception):
                    raise response
                yield response
        finally:
            hearing.cancel()
            stream.close()


class _Stream:
    def __init__(self, node: Backend) -> None:
        self.responses: asyncio.Queue[Any] = asyncio.Queue(MAX_WAITING_RESPONSES)
        self._node = node
        self._watches: dict[int, asyncio.Task[None]] = {}
        self._next_id = 0

    async def run(self, work: Callable[..., Awaitable[None]], *given: Any) -> None:
        """Do a part of the stream's work; where that fails, the stream does."""
        try:
            await work(*given)
        except ConsensusError as error:
            await self.responses.put(translated(error))
        except Exception as error:
            await self.responses.put(error)

    async def hear(self, requests: AsyncIterator[Any]) -> None:
        async for request in requests:
            kind = request.WhichOneof("request_union")
            if kind == "create_request":
                await self._create(request.create_request)
            elif kind == "cancel_request":
                await self._cancel(request.cancel_request.watch_id)
            elif kind == "progress_request":
                # It must not overtake events that were applied before.
                await self._respond(watch_id=-1)
        if not self._watches:
            await self.responses.put(None)

    async def _respond(self, revision: int | None = None, **fields: Any) -> None:
        header = self._node.header(revision)
        await self.responses.put(messages.WatchResponse(header=header, **fields))

    async def _create(self, asked: Any) -> None:
        id = asked.watch_id
        if not id:
            while self._next_id in self._watches:
                self._next_id += 1
            id = self._next_id
            self._next_id += 1
        question = Range(asked.key or b"\0", asked.range_end, revision=asked.start_revision)
        refusal = ""
        if id in self._watches:
            refusal = "mvcc: duplicate watch ID provided on the WatchCall"
        elif question.range_end not in (b"", b"\0") and question.range_end <= question.key:
            refusal = "mvcc: watcher range is empty"
        if refusal:
            await self._respond(watch_id=-1, created=True, canceled=True, cancel_reason=refusal)
            return
        watch = self._node.store.watch_range(question)
        await self._respond(self._node.store.known_revision, watch_id=id, created=True)
        self._watches[id] = asyncio.create_task(self.run(self._tell, id, watch, asked))

    async def _cancel(self, id: int) -> None:
        task = self._watches.pop(id, None)
        if task is not None:
            task.cancel()
            await self._respond(watch_id=id, canceled=True)

    async def _tell(self, id: int, watch: WatchStream, asked: Any) -> None:
        unwanted = {bool(kind) for kind in asked.filters}  # NOPUT: 0, NODELETE: 1
        try:
            async for revision, events in watch:
                told = [
                    translate.event(event, asked.prev_kv)
                    for event in events
                    if event.deleted not in unwanted
                ]
                if told:
                    await self._respond(revision, watch_id=id, events=told)
        except CompactedError:
            self._watches.pop(id, None)
            await self._respond(
                0, watch_id=id, canceled=True, compact_revision=self._node.state.space.compacted
            )

    def close(self) -> None:
        """The client has gone."""
        for task in self._watches.values():
            task.cancel()
