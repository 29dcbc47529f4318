"""A program that `make check` passes to mypy. An ignored error that does not occur fails too."""

from typing import Any, assert_type

from clusterconsensus import EventHandler, Machine, TcpTransport, calls, query, sync
from clusterconsensus.admin import Admin
from clusterconsensus.client import Client
from clusterconsensus.store import Lock, SharedStore, Store, StoreClient

M = {"a": "127.0.0.1:7001"}


class Derived(Store):
    def __init__(self) -> None:
        super().__init__("a", members=M, directory="d")


def documented(shared: bool) -> None:
    assert_type(Derived(), Derived)
    assert_type(Store("a", members=M, directory="d", transport=TcpTransport(M["a"])), Store)
    assert_type(Store("a", members=M, directory="d", shared=shared), Store | SharedStore)
    store = Store(
        "a",
        members=M,
        directory="d",
        shared=True,
        beside=lambda member: Admin(member),
        transport=lambda: TcpTransport(M["a"]),
    )
    assert_type(store, SharedStore)
    sync.Store("a", members=M, directory="d", shared=True, beside=lambda member: Admin(member))


def serve(member: Store) -> Admin:
    return Admin(member)


def annotated_service() -> None:
    Store("a", members=M, directory="d", shared=True, beside=serve)
    SharedStore("a", members=M, directory="d", beside=serve)


def from_variables(shared: bool) -> None:
    assert_type(Store.from_env(), SharedStore | StoreClient)
    assert_type(Store.from_env(shared=shared), Store | StoreClient)
    assert_type(sync.Store.from_env(), sync.Store | sync.StoreClient)
    with sync.Store.from_env() as store:
        assert_type(store.map("m", int).get("k"), int | None)
    sync.Store.from_env(shared="thread")  # type: ignore[call-overload]


def misspelled() -> None:
    Store("a", members=M, directory="d", quota_byts=1)  # type: ignore[call-overload]
    Store("a", members=M, directory="d", beside=Admin)  # type: ignore[call-overload]
    SharedStore("a", members=M, directory="d", quota_byts=1)  # type: ignore[call-arg]
    sync.Store("a", members=M, directory="d", quota_byts=1)  # type: ignore[call-arg]
    sync.StoreClient("127.0.0.1:8001", timout=1)  # type: ignore[call-arg]
    sync.Stor()  # type: ignore[attr-defined]


async def blocks(store: Store, blocking: sync.StoreClient) -> None:
    assert_type(await store.map("m", int).get("k"), int | None)
    blocking.map("m", int | None)
    async with store.lock("x") as held:
        assert_type(held, Lock)
    with blocking.lock("x").holding() as view, blocking.lease(10) as lease:
        assert_type(view.lease, sync.Lease)
        blocking.put("k", "v", lease=lease)


class Till(Machine):
    sold: int = 0

    def sell(self, count: int = 1, timeout: float = 0) -> int:
        self.sold += count
        return self.sold

    @query
    def left(self, item: str, reserve: int = 0) -> list[str]:
        return [item] * (10 - self.sold - reserve)


async def typed_calls(client: Client, blocking: sync.Client) -> None:
    assert_type(await client.call(Till.sell, 2), int)
    assert_type(await client.read(Till.left, "apple"), list[str])
    assert_type(await client.read(Till.left, "apple", consistency="local"), list[str])
    assert_type(blocking.call(Till.sell, count=2, timeout=1), int)
    assert_type(blocking.read(Till.left, item="apple", reserve=1), list[str])
    assert_type(blocking.read(Till.left, "apple", 1, timeout=1), list[str])
    assert_type(blocking.call(calls.Status(), timeout=1), Any)
    assert_type(blocking.read("apple", timeout=1), Any)
    await client.call(Till.sell, "two")  # type: ignore[call-overload]
    blocking.call(Till.sell, cont=2)  # type: ignore[call-overload]
    blocking.read(Till.left, 5)  # type: ignore[arg-type]


class Handler(EventHandler):
    def on_lose_master(self) -> None: ...

    async def on_become_master(self) -> None: ...
