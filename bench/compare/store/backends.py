"""The measured operations, implemented with grpcio and with this library."""

from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from typing import Any

import grpc

from clusterconsensus.etcd.schema import messages
from clusterconsensus.store import BaseStore, Put
from clusterconsensus.store.model.keys import prefix_range

LEASE_SECONDS = 3600


class StoreBackend:
    """A ``Store`` or a ``StoreClient``."""

    def __init__(self, store: BaseStore) -> None:
        self.store = store

    async def put(self, key: bytes, value: bytes) -> None:
        await self.store.put(key, value)

    async def put_all(self, keys: Sequence[bytes], value: bytes) -> None:
        await self.store.transaction(success=[Put(key, value) for key in keys])

    async def values(self, prefix: bytes) -> list[bytes]:
        return [kv.value for kv in (await self.store.range(prefix)).kvs]

    async def watch(self, key: bytes) -> AsyncGenerator[bytes]:
        async with aclosing(self.store.watch(key)) as revisions:
            async for _, events in revisions:
                for event in events:
                    yield event.kv.value

    def lock(self, name: bytes) -> AbstractAsyncContextManager[object]:
        return self.store.lock(name)


class GrpcBackend:
    """A client of etcd's API. Locks reuse their leases, as the sessions of etcd's clients do."""

    def __init__(self, address: str) -> None:
        channel = self._channel = grpc.aio.insecure_channel(
            address, [("grpc.enable_http_proxy", 0)]
        )

        def method(service: str, name: str, kind: Any = channel.unary_unary) -> Any:
            return kind(
                f"/{service}/{name}",
                getattr(messages, f"{name}Request").SerializeToString,
                getattr(messages, f"{name}Response").FromString,
            )

        self._put = method("etcdserverpb.KV", "Put")
        self._range = method("etcdserverpb.KV", "Range")
        self._txn = method("etcdserverpb.KV", "Txn")
        self._grant = method("etcdserverpb.Lease", "LeaseGrant")
        self._watch = method("etcdserverpb.Watch", "Watch", channel.stream_stream)
        self._lock = method("v3lockpb.Lock", "Lock")
        self._unlock = method("v3lockpb.Lock", "Unlock")
        self._idle_leases: list[int] = []

    async def put(self, key: bytes, value: bytes) -> None:
        await self._put(messages.PutRequest(key=key, value=value), wait_for_ready=True)

    async def put_all(self, keys: Sequence[bytes], value: bytes) -> None:
        request = messages.TxnRequest()
        for key in keys:
            request.success.add(request_put=messages.PutRequest(key=key, value=value))
        await self._txn(request)

    async def values(self, prefix: bytes) -> list[bytes]:
        request = messages.RangeRequest(key=prefix, range_end=prefix_range(prefix).range_end)
        return [kv.value for kv in (await self._range(request)).kvs]

    async def watch(self, key: bytes) -> AsyncGenerator[bytes]:
        call = self._watch()
        try:
            await call.write(
                messages.WatchRequest(create_request=messages.WatchCreateRequest(key=key))
            )
            async for response in call:
                for event in response.events:
                    yield event.kv.value
        finally:
            call.cancel()

    @asynccontextmanager
    async def lock(self, name: bytes) -> AsyncIterator[None]:
        if not self._idle_leases:
            granted = await self._grant(messages.LeaseGrantRequest(TTL=LEASE_SECONDS))
            self._idle_leases.append(granted.ID)
        lease = self._idle_leases.pop()
        response = await self._lock(messages.LockRequest(name=name, lease=lease))
        try:
            yield
        finally:
            await self._unlock(messages.UnlockRequest(key=response.key))
            self._idle_leases.append(lease)
