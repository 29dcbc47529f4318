"""etcd's Lock and Election services: the server waits for a client's turn."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

from clusterconsensus.errors import ConsensusError
from clusterconsensus.etcd import translate
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.errors import Code, EtcdError, translated
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.keys import prefix_range
from clusterconsensus.store.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    Delete,
    KeyValue,
    Put,
    Range,
    RangeResult,
    SortOrder,
    SortTarget,
    Transaction,
    TransactionResult,
)


class _Line:
    """Keys below one name, each on a lease: the oldest has its turn. etcd's own layout, so that
    those who take turns by themselves and those who have it done here stand in one line."""

    def __init__(self, node: Backend) -> None:
        self._node = node

    def _first(self, name: bytes) -> Range:
        """The key that has its turn."""
        below = prefix_range(name + b"/")
        return Range(
            below.key,
            below.range_end,
            limit=1,
            sort_order=SortOrder.ASCEND,
            sort_target=SortTarget.CREATE,
        )

    async def _join(self, name: bytes, lease: int, value: bytes) -> KeyValue:
        """Join the line and wait for one's turn; the key that stands for it."""
        key = name + b"/%x" % lease
        is_new = Compare(key, CompareTarget.CREATE, CompareResult.EQUAL, 0)
        result = await self._node.change(
            Transaction((is_new,), (Put(key, value, lease), Range(key)), (Range(key),))
        )
        assert isinstance(result, TransactionResult)
        held = result.responses[-1]
        assert isinstance(held, RangeResult)
        mine = held.kvs[0]
        await self._wait(name, mine)
        return mine

    async def _wait(self, name: bytes, mine: KeyValue) -> None:
        below = prefix_range(name + b"/")
        before = Range(
            below.key,
            below.range_end,
            limit=1,
            sort_order=SortOrder.DESCEND,
            sort_target=SortTarget.CREATE,
            max_create_revision=mine.create_revision - 1,
        )
        while True:
            found = await self._node.ask(before)
            if not found.kvs:
                break
            watch = self._node.store.watch_range(
                Range(found.kvs[0].key, revision=found.revision + 1)
            )
            try:
                while not any(event.deleted for event in (await anext(watch))[1]):
                    pass
            except ConsensusError as error:
                raise translated(error) from error
            finally:
                await watch.aclose()
        if not (await self._node.ask(Range(mine.key))).kvs:
            raise EtcdError(Code.UNKNOWN, "lock: session expired")


class Locks(_Line):
    """Lock, Unlock."""

    async def lock(self, request: Any) -> Any:
        mine = await self._join(request.name, request.lease, b"")
        return messages.LockResponse(header=self._node.header(), key=mine.key)

    async def unlock(self, request: Any) -> Any:
        result = await self._node.change(Delete(request.key))
        return messages.UnlockResponse(header=self._node.header(result.revision))


class Elections(_Line):
    """Campaign, Proclaim, Leader, Observe, Resign."""

    async def campaign(self, request: Any) -> Any:
        mine = await self._join(request.name, request.lease, request.value)
        if mine.value != request.value:
            await self._node.change(Put(mine.key, request.value, request.lease))
        leader = messages.LeaderKey(
            name=request.name, key=mine.key, rev=mine.create_revision, lease=request.lease
        )
        return messages.CampaignResponse(header=self._node.header(), leader=leader)

    async def _while_leading(self, leader: Any, change: Put | Delete) -> int:
        is_mine = Compare(leader.key, CompareTarget.CREATE, CompareResult.EQUAL, leader.rev)
        result = await self._node.change(Transaction((is_mine,), (change,)))
        assert isinstance(result, TransactionResult)
        if not result.succeeded and isinstance(change, Put):
            raise EtcdError(Code.UNKNOWN, "election: not leader")
        return result.revision

    async def proclaim(self, request: Any) -> Any:
        leader = request.leader
        revision = await self._while_leading(leader, Put(leader.key, request.value, leader.lease))
        return messages.ProclaimResponse(header=self._node.header(revision))

    async def resign(self, request: Any) -> Any:
        revision = await self._while_leading(request.leader, Delete(request.leader.key))
        return messages.ResignResponse(header=self._node.header(revision))

    async def leader(self, request: Any) -> Any:
        found = await self._node.ask(self._first(request.name))
        if not found.kvs:
            raise EtcdError(Code.UNKNOWN, "election: no leader")
        return messages.LeaderResponse(
            header=self._node.header(found.revision), kv=translate.key_value(found.kvs[0])
        )

    async def observe(self, request: Any) -> AsyncIterator[Any]:
        told: KeyValue | None = None
        below = prefix_range(request.name + b"/")
        while True:
            found = await self._node.ask(self._first(request.name))
            if found.kvs and found.kvs[0] != told:
                told = found.kvs[0]
                yield messages.LeaderResponse(
                    header=self._node.header(found.revision), kv=translate.key_value(told)
                )
            watch = self._node.store.watch_range(
                Range(below.key, below.range_end, revision=found.revision + 1)
            )
            try:
                await anext(watch)
            except ConsensusError as error:
                raise translated(error) from error
            finally:
                await watch.aclose()
