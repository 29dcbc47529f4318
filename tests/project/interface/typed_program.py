"""A program that `make check` passes to mypy. An ignored error that does not occur fails too."""

from dataclasses import dataclass
from typing import Any, assert_type

from clusterconsensus import (
    EventHandler,
    Index,
    Machine,
    OutboxHandler,
    Participant,
    Table,
    TcpTransport,
    calls,
    outbox,
    query,
    sync,
    timer,
)
from clusterconsensus.admin import Admin
from clusterconsensus.client import Client
from clusterconsensus.jobs import Jobs, RunningTask, Task, TaskResult, current_task
from clusterconsensus.participant.tracing import TracedParticipant
from clusterconsensus.store import Lock, SharedStore, Store, StoreClient
from clusterconsensus.testing import with_context
from examples import seat_service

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
    await client.call(Till.sell, "two")  # type: ignore[arg-type]
    blocking.call(Till.sell, cont=2)  # type: ignore[call-overload]
    blocking.read(Till.left, 5)  # type: ignore[arg-type]


async def calls_with_timeouts(
    shop: Participant[Till], client: Client, blocking: sync.Client
) -> None:
    assert_type(await shop.call(Till.left, "apple", timeout=1), list[str])
    assert_type(await client.call(Till.left, "apple", timeout=1), list[str])
    assert_type(blocking.call(Till.sell, 2, call_timeout=1), int)


async def reads_with_arguments(shop: Participant[Till], blocking: sync.Participant[Till]) -> None:
    assert_type(await shop.read(lambda till: till.sold), int)
    assert_type(await shop.read(query=lambda till: till.sold, timeout=1), int)
    assert_type(await shop.read(Till.left, "apple", consistency="local"), list[str])
    assert_type(blocking.read(Till.left, item="apple", reserve=1), list[str])
    blocking.read(Till.left, 5)  # type: ignore[arg-type]


async def class_from_variables() -> None:
    async with Participant.from_env(Till()) as shop, Client.from_env() as client:
        assert_type(shop, Participant[Till])
        assert_type(await shop.read(lambda till: till.sold), int)
        assert_type(await client.call(Till.sell, 2), int)
    with sync.Participant.from_env(Till(), exit_on_failure=True) as blocking:
        assert_type(blocking, sync.Participant[Till])
        assert_type(blocking.state.sold, int)
    assert_type(sync.Client.from_env(timeout=1), sync.Client)
    assert_type(TracedParticipant.from_env(Till()), TracedParticipant[Till])
    Participant.from_env("till")  # type: ignore[type-var]


def unit_test(till: Till) -> None:
    assert_type(with_context(till.sell, time=1.0, version=1)(count=2), int)
    with_context(till.sell)("two")  # type: ignore[arg-type]


def blocking_tasks(jobs: Jobs[sync.StoreClient]) -> None:
    @jobs.task
    def export(user: int, format: str = "csv") -> str:
        assert_type(current_task(), RunningTask)
        return format

    @jobs.task(max_tries=2)
    async def count(*, limit: int) -> list[int]:
        return [limit]

    @jobs.queue("numbers")
    def double(number: int) -> None: ...

    assert_type(export(7), str)
    assert_type(export.enqueue(7, format="pdf").wait(timeout=1), str)
    assert_type(export.using(delay=1, unique="7").enqueue(7).value, str | None)
    assert_type(export.enqueue_many([(1,), {"user": 2}])[0].cancel(), bool)
    assert_type(count.enqueue(limit=1).wait(), list[int])
    assert_type(double.put_many([1, 2]), list[str])
    if result := jobs.get_result("id"):
        assert_type(result.wait(), Any)
        assert result.status == "done"  # type: ignore[comparison-overlap]
    export.enqueue("seven")  # type: ignore[arg-type]
    export.enqueue(7, fromat="pdf")  # type: ignore[call-arg]
    export.using(priority=1).enqueue()  # type: ignore[call-arg]
    count.enqueue(1)  # type: ignore[call-arg]
    double.put_many(["one"])  # type: ignore[list-item]
    export.enqueue_many([[1]])  # type: ignore[list-item]
    annotated: TaskResult[str] = export.enqueue(7)
    assert_type(annotated.value, str | None)
    annotated.wait().upper()
    annotated = count.enqueue(limit=1)  # type: ignore[assignment]


def widened(task: Task[sync.Store, [int], str, str]) -> Task[sync.Store, [int], object, object]:
    return task


def queue_without_a_type(queue: sync.Queue, claim: sync.QueueClaim) -> None:
    assert_type(queue, sync.Queue[bytes])
    assert_type(claim, sync.QueueClaim[bytes])


async def async_tasks(jobs: Jobs[Store]) -> None:
    @jobs.task
    async def export(user: int) -> str:
        return ""

    @jobs.task(queue="slow")
    def render(page: str) -> bytes:
        return b""

    assert_type(await export(7), str)
    assert_type(await (await export.enqueue(7)).wait(), str)
    assert_type(await (await render.enqueue_many([("a",)]))[0].wait(), bytes)
    if result := await jobs.get_result("id"):
        assert_type(await result.cancel(), bool)
    await render.enqueue(7)  # type: ignore[arg-type]


class Handler(EventHandler):
    def on_lose_master(self) -> None: ...

    async def on_become_master(self) -> None: ...


assert_type(seat_service.member, Participant[seat_service.Seats])  # mypy follows the import


class Seats(Machine):
    held_until: Table[int, float] = {}  # noqa: RUF012

    def hold(self, seat: int, seconds: float) -> None:
        self.held_until[seat] = self.context.time + seconds

    def expired(self, now: float) -> list[int]:  # only reads
        return [seat for seat, until in self.held_until.items() if until <= now]

    @timer(when=expired)
    def sweep(self) -> None:
        for seat in self.expired(self.context.time):
            del self.held_until[seat]

    @timer(when=hold)  # type: ignore[arg-type]
    def misdeclared(self) -> None: ...


async def watches(
    shop: Participant[Till],
    client: Client,
    blocking_shop: sync.Participant[Till],
    blocking_client: sync.Client,
) -> None:
    async for sold in shop.watch(lambda till: till.sold):
        assert_type(sold, int)
    assert_type(await anext(shop.watch(Till.left, "apple", timeout=1)), list[str])
    assert_type(await anext(shop.watch(Till.left, item="apple")), list[str])
    async with client.watch(Till.left, "apple", timeout=1) as watch:
        assert_type(await anext(watch), list[str])
    assert_type(await anext(client.watch(Till.left, item="apple")), list[str])
    assert_type(blocking_shop.watch(Till.left, "apple"), sync.Stream[list[str]])
    for left in blocking_client.watch(Till.left, "apple", reserve=1):
        assert_type(left, list[str])
    shop.watch(Till.left, 5)  # type: ignore[arg-type]
    client.watch(Till.left, 5)  # type: ignore[arg-type]
    blocking_shop.watch(Till.left, 5)  # type: ignore[arg-type]
    blocking_client.watch(Till.left, 5)  # type: ignore[arg-type]


async def timers(shop: Participant[Seats]) -> None:
    assert_type(await shop.call(Seats.sweep), None)


class Billing(Machine):
    unpaid: dict[str, int] = {}  # noqa: RUF012

    @outbox("unpaid")
    def charged(self, key: str, cents: int, paid: bool) -> None: ...

    @outbox("unpaid")  # type: ignore[type-var]
    def without_result(self, key: str, cents: int) -> None: ...


async def outboxes(shop: Participant[Billing]) -> None:
    async def charge(key: str, cents: int) -> bool:
        return True

    def blocking_charge(key: str, cents: int) -> bool:
        return True

    async def other_result(key: str, cents: int) -> str:
        return ""

    def other_blocking_result(key: str, cents: int) -> None: ...

    async def other_item(key: str, cents: bytes) -> bool:
        return True

    handlers = [
        OutboxHandler(Billing.charged, charge, concurrency=4),
        OutboxHandler(Billing.charged, blocking_charge),
        OutboxHandler(Billing.charged, lambda key, cents: charge(key, cents)),
    ]
    assert_type(Participant.from_env(Billing(), outbox_handlers=handlers), Participant[Billing])
    blocking = sync.Participant.from_env(Billing(), outbox_handlers=handlers)
    assert_type(blocking, sync.Participant[Billing])
    Participant(cluster="c", member="a", state=Billing(), directory="d", outbox_handlers=handlers)
    sync.Participant(
        cluster="c", member="a", state=Billing(), directory="d", outbox_handlers=handlers
    )
    assert_type(await shop.call(Billing.charged, "x", 1, True), None)
    Billing().charged("x", "1", True)  # type: ignore[arg-type]
    OutboxHandler(Billing.charged, other_result)  # type: ignore[arg-type]
    OutboxHandler(Billing.charged, other_blocking_result)  # type: ignore[arg-type]
    OutboxHandler(Billing.charged, other_item)  # type: ignore[arg-type]
    Participant.from_env(Billing(), outbox_handlers=[charge])  # type: ignore[list-item]


@dataclass
class Lot:
    seller: str
    ends: float
    is_open: bool


class House(Machine):
    lots: Table[int, Lot] = {}  # noqa: RUF012
    in_order = Index(lots)
    by_seller = Index(lots, lambda lot: (lot.seller, lot.ends), unique=True)
    ending = Index(lots, lambda lot: lot.ends if lot.is_open else None)
    misspelt = Index(lots, lambda lot: lot.selller)  # type: ignore[attr-defined]

    def lookups(self) -> None:
        assert_type(list(self.ending(at_most=1, limit=100)), list[int])
        assert_type(self.by_seller("sue", above=1.5, cursor=None).first(), Lot | None)
        assert_type(self.by_seller(starts_with="s", where=lambda lot: lot.is_open).next, str | None)
        assert_type(dict(self.in_order(at_least=5)), dict[int, Lot])
        self.by_seller("sue", 1.5)
        self.by_seller(("sue", 1.5))
        self.ending(at_most="soon")  # type: ignore[call-overload]
        self.in_order(below="5")  # type: ignore[call-overload]
        self.by_seller("sue", at_most="soon")  # type: ignore[call-overload]
        self.by_seller(5)  # type: ignore[call-overload]
        self.by_seller("sue", "soon")  # type: ignore[call-overload]
        self.ending(after="cursor")  # type: ignore[call-overload]
