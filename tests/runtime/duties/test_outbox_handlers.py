"""``OutboxHandler``: its kinds of functions, and the ways to give it to a real member."""

import asyncio
import dataclasses
import functools
import inspect
import threading

import pytest

from clusterconsensus import OutboxHandler, Participant, Settings, SettingsError, sync
from clusterconsensus.runtime.duties.outbox_handler import perform
from clusterconsensus.util.failed_frames import release_frames
from tests.harness import waiting
from tests.participant.environments import Till, variables
from tests.participant.helpers import run
from tests.runtime.duties.outbox_world import Shop, pay
from tests.support.patience import PATIENCE, until

HANDLER = OutboxHandler(Shop.charged, pay)


def arguments(directory, handlers, kind=Shop):
    return {
        "cluster": "shop",
        "member": "a",
        "members": {"a": "127.0.0.1:0"},
        "state": kind(),
        "directory": directory,
        "outbox_handlers": handlers,
    }


class Gateway:
    async def __call__(self, key, item):
        return "paid"


@pytest.mark.parametrize(
    "function",
    [pay, functools.partial(pay), Gateway(), lambda *given: pay(*given), lambda *_: "paid"],
)
def test_function_may_be_async_or_blocking(function):
    assert asyncio.run(perform(OutboxHandler(Shop.charged, function), "x", 1)) == "paid"


def charge_with(connection, key, item):
    return connection


@functools.wraps(charge_with)
def wrapper(key, item):
    return charge_with("paid", key, item)


class Proxy:
    """A decorator's object that shows the signature of its function, as those of wrapt do."""

    __wrapped__ = staticmethod(charge_with)
    __signature__ = inspect.signature(charge_with)

    def __call__(self, *arguments):
        return charge_with("paid", *arguments)


@pytest.mark.parametrize("function", [wrapper, functools.partial(wrapper), Proxy()])
def test_decorator_may_supply_an_argument(function):
    assert asyncio.run(perform(OutboxHandler(Shop.charged, function), "x", 1)) == "paid"


@pytest.mark.essential
def test_each_attempt_of_a_burst_has_a_new_thread_that_works_before_the_next_starts():
    local = threading.local()
    has_worked = threading.Semaphore()

    def charge(key, item):
        is_new = not vars(local)
        local.key = key
        has_worked.release()
        return is_new

    async def attempt(key):
        assert has_worked.acquire(timeout=PATIENCE)
        return await perform(OutboxHandler(Shop.charged, charge), key, 1)

    async def main():
        for _ in range(2):
            assert await asyncio.gather(*map(attempt, range(4))) == [True] * 4

    asyncio.run(main())


@pytest.mark.parametrize(
    ("raised", "seen"),
    [(OSError, OSError), (SystemExit, RuntimeError), (StopIteration, RuntimeError)],
)
def test_any_exception_of_a_thread_becomes_an_ordinary_one(raised, seen):
    def fail(key, item):
        raise raised

    with pytest.raises(seen):
        asyncio.run(perform(OutboxHandler(Shop.charged, fail), "x", 1))


@dataclasses.dataclass(frozen=True)
class DeclinedError(Exception):
    code: int


def decline(key, item):
    raise DeclinedError(402)


async def decline_async(key, item):
    decline(key, item)


@pytest.mark.parametrize("function", [decline, decline_async])
def test_frozen_exception_keeps_its_type_and_releases_its_frames(function):
    with pytest.raises(DeclinedError) as raised:
        asyncio.run(perform(OutboxHandler(Shop.charged, function), "x", 1))
    release_frames(raised.value)
    assert raised.value.__traceback__ is None


@pytest.mark.parametrize(
    ("method", "function", "concurrency", "text"),
    [
        (Shop.order, pay, 1, "method with @outbox"),
        (Shop().charged, pay, 1, "method with @outbox"),
        (pay, Shop.charged, 1, "method with @outbox"),
        (Shop.charged, None, 1, r"takes \(key, item\)"),
        (Shop.charged, lambda item: None, 1, r"takes \(key, item\)"),
        (Shop.charged, functools.wraps(pay)(lambda item: None), 1, r"takes \(key, item\)"),
        (Shop.charged, pay, 0, "from 1 to 1000"),
        (Shop.charged, pay, 1001, "from 1 to 1000"),
        (Shop.charged, pay, 1.5, "from 1 to 1000"),
    ],
)
def test_invalid_handler_is_refused(method, function, concurrency, text):
    with pytest.raises(SettingsError, match=text):
        OutboxHandler(method, function, concurrency=concurrency)


@pytest.mark.parametrize(
    ("handlers", "kind", "text"),
    [
        (HANDLER, Shop, "must be a list"),
        ([pay], Shop, "only OutboxHandler objects"),
        ([HANDLER, HANDLER], Shop, "two handlers"),
        ([HANDLER], Till, r"Shop\.charged does not belong to an outbox of .*Till"),
    ],
)
def test_handlers_that_do_not_fit_the_class_are_refused(handlers, kind, text, tmp_path):
    with pytest.raises(SettingsError, match=text):
        Participant(**arguments(tmp_path, handlers, kind))


def test_class_without_an_outbox_has_no_task_for_one(tmp_path):
    async def main():
        async with Participant(**arguments(tmp_path, [], Till)) as member:
            assert member.status().outboxes == {}
            assert not [each for each in asyncio.all_tasks() if "outbox" in each.get_name()]

    run(main())


@pytest.mark.slow
def test_from_env_passes_the_handlers_to_a_subclass_that_does_not_accept_them(tmp_path):
    class Derived(Participant):
        def __init__(self, **options):
            assert "outbox_handlers" not in options
            super().__init__(**options)

    class DerivedShop(Shop): ...

    async def main():
        with variables(cluster="shop", directory=tmp_path):
            member = Derived.from_env(DerivedShop(), outbox_handlers=[HANDLER])
        async with member:
            await member.call(Shop.order, "x")
            await until(lambda: member.state.results)

    run(main())


@pytest.mark.slow
def test_blocking_function_may_call_its_blocking_member_even_during_the_close(tmp_path):
    has_begun = threading.Event()

    def charge(key, item):
        has_begun.set()
        waiting.until(lambda: member._async._closing)
        return str(member.read(lambda shop: len(shop.unpaid)))

    handlers = [OutboxHandler(Shop.charged, charge)]
    with variables(cluster="shop", directory=tmp_path):
        member = sync.Participant.from_env(Shop(), outbox_handlers=handlers)
    with member:
        member.call(Shop.order, "x")
        assert has_begun.wait(PATIENCE)
    assert member.state.results == [("x", 1, "1")]


@pytest.mark.slow
def test_function_may_connect_to_the_socket_of_from_env_during_the_close(tmp_path):
    has_begun = threading.Event()

    def charge(key, item):
        has_begun.set()
        waiting.until(lambda: member._async._closing)
        member.read(lambda _: None)  # the close has taken its first steps by then
        with sync.Client.from_env() as client:
            client.call(Shop.order, "next")
        return "paid"

    with variables(cluster="shop", directory=tmp_path):
        handlers = [OutboxHandler(Shop.charged, charge)]
        with sync.Participant.from_env(Shop(), outbox_handlers=handlers) as member:
            member.call(Shop.order, "x")
            assert has_begun.wait(PATIENCE)
    assert member.state.results == [("x", 1, "paid")]


@pytest.mark.slow
def test_close_waits_for_a_thread_that_ends_and_abandons_one_that_hangs(tmp_path):
    threads = {}
    may_end = threading.Event()

    def charge(key, item):
        threads[key] = threading.current_thread()
        if key == "hanging":
            may_end.wait(PATIENCE)
        else:
            waiting.until(lambda: member._async._closing)
        return "first"

    with sync.Participant(**arguments(tmp_path, [OutboxHandler(Shop.charged, charge)])) as member:
        member.call(Shop.order, "slow")
        member.call(Shop.order, "hanging")
        waiting.until(lambda: len(threads) == 2)
    assert threads["hanging"].is_alive()
    assert threads["hanging"].daemon
    may_end.set()
    threads["hanging"].join()
    with sync.Participant(**arguments(tmp_path, [HANDLER])) as member:
        waiting.until(lambda: not member.read(lambda shop: len(shop.unpaid)))
        assert member.state.results == [("slow", 1, "first"), ("hanging", 1, "paid")]


@pytest.mark.slow
def test_attempt_that_fails_at_once_frees_its_slot_with_an_eager_task_factory(tmp_path):
    async def main():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        settings = Settings(max_pending_reads=1)
        async with Participant(**arguments(tmp_path, [HANDLER]), settings=settings) as member:
            await member.call(Shop.order_many, 3)
            await until(lambda: len(member.state.results) == 3)

    run(main())
