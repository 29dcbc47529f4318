"""Handlers that use other libraries. Each function runs in a process of its own, and asserts.

Arguments: the name of a function, and a folder.
"""

import asyncio
import contextlib
import contextvars
import gc
import logging
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import clusterconsensus
from clusterconsensus import OutboxHandler
from clusterconsensus.sync import Participant
from tests.harness.forks import Fork
from tests.harness.waiting import until
from tests.runtime.duties.outbox_world import Shop
from tests.support import patience
from tests.support.patience import PATIENCE

COUNT = 24


def options(function, concurrency):
    return {
        "cluster": "shop",
        "member": "a",
        "members": {"a": "127.0.0.1:0"},
        "state": Shop(),
        "directory": f"{sys.argv[2]}/a",
        "outbox_handlers": [OutboxHandler(Shop.charged, function, concurrency=concurrency)],
    }


def performing(function, concurrency=4):
    return Participant(**options(function, concurrency))


def perform_all(member):
    """Add items, and return the latest result for each key."""
    member.call(Shop.order_many, COUNT)
    until(lambda: not member.read(lambda shop: len(shop.unpaid)), "the outbox is empty")
    return member.read(lambda shop: {key: result for key, _, result in shop.results})


def fail_once(key, failed=set()):  # noqa: B006
    if key not in failed:
        failed.add(key)
        raise ConnectionError(key)


def use_django(**more):
    """Configure Django, and return a list that gets each connection that it opens."""
    import django
    from django.conf import settings
    from django.db.backends.signals import connection_created

    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{sys.argv[2]}/db"}
    settings.configure(DATABASES={"default": database}, **more)
    django.setup()
    opened = []
    connection_created.connect(lambda connection, **_: opened.append(connection), weak=False)
    return opened


def query():
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute("select 1")


def blocking_attempts_close_their_connections():
    def charge(key, item):
        query()
        fail_once(key)
        return "paid"

    opened = use_django()
    with performing(charge) as member:
        perform_all(member)
        assert len(opened) == 2 * COUNT
        assert not [each for each in opened if each.connection is not None]


def child_that_is_forked_after_attempts_can_use_the_async_orm():
    from asgiref.sync import sync_to_async

    async def charge(key, item):
        fail_once(key)
        return "paid"

    use_django()
    with ThreadPoolExecutor() as uploads:
        uploads.submit(int).result()
        for function in (lambda key, item: query() or "paid", charge):
            with performing(function) as member:
                perform_all(member)
    with Fork(lambda: asyncio.run(asyncio.wait_for(sync_to_async(query)(), PATIENCE))) as child:
        assert child.wait() == 0


def only_child_of_an_attempt_ends_at_sigterm():
    def status_of_child(*item):
        if not (pid := os.fork()):
            signal.raise_signal(signal.SIGTERM)
            os._exit(0)
        return str(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))

    async def in_thread(key, item):
        return await asyncio.to_thread(status_of_child)

    signal.signal(signal.SIGTERM, lambda *details: None)
    for function in (status_of_child, in_thread):
        with performing(function) as member:
            assert set(perform_all(member).values()) == {"-15"}
            assert status_of_child() == "0"


def failed_query_of_an_attempt_keeps_the_cursor_of_another():
    from asgiref.sync import sync_to_async
    from django.db import DatabaseError, connection

    async def charge(key, item):
        cursor = await sync_to_async(lambda: connection.cursor())()
        await sync_to_async(cursor.execute)("values (1), (2)")
        with contextlib.suppress(DatabaseError):
            await sync_to_async(lambda: connection.cursor().execute("select absent"))()
        return str(await sync_to_async(cursor.fetchall)())

    opened = use_django()
    with performing(charge) as member:
        assert set(perform_all(member).values()) == {"[(1,), (2,)]"}
    assert len(opened) == 1


def async_attempts_share_one_connection_despite_other_failures():
    from asgiref.sync import sync_to_async

    async def charge(key, item):
        await sync_to_async(query)()
        fail_once(key)
        return "paid"

    opened = use_django()
    with performing(charge, concurrency=COUNT) as member:
        perform_all(member)
    assert len(opened) == 1


def _recover(charge):
    opened = use_django()
    with performing(charge, concurrency=1) as member:
        perform_all(member)
        opened[0].connection.close()  # as a restart of the database does
        results = perform_all(member)
    assert len(opened) == 2
    assert list(results.values()).count("paid") >= COUNT - 1


async def _charge_async(key, item):
    from asgiref.sync import sync_to_async

    await sync_to_async(query)()
    return "paid"


def async_attempt_replaces_a_broken_connection():
    _recover(_charge_async)


def async_attempt_that_catches_the_error_replaces_a_broken_connection():
    from django.db import Error

    async def charge(key, item):
        try:
            return await _charge_async(key, item)
        except Error:
            return "given up"

    _recover(charge)


def attempt_with_an_inner_task_replaces_a_broken_connection():
    async def charge(key, item):
        return await asyncio.create_task(_charge_async(key, item))

    _recover(charge)


def attempt_with_a_task_of_another_context_replaces_a_broken_connection():
    async def charge(key, item):
        return await asyncio.create_task(_charge_async(key, item), context=contextvars.Context())

    _recover(charge)


def attempt_under_async_to_sync_replaces_a_broken_connection():
    from asgiref.sync import async_to_sync

    async def main():
        async with clusterconsensus.Participant(**options(_charge_async, 1)) as member:
            for _ in range(2):
                await member.call(Shop.order_many, COUNT)
                await patience.until(lambda: not member.state.unpaid)
                opened[-1].connection.close()

    opened = use_django()
    async_to_sync(main)()
    assert len(opened) == 2


def attempt_with_its_own_event_loop_replaces_a_broken_connection():
    _recover(lambda key, item: asyncio.run(_charge_async(key, item)))


def _use_cache(make_function):
    from django.core.cache import caches

    backends = []
    in_use = set()

    @contextlib.contextmanager
    def own_backend(key):
        backend = caches["default"]
        backends.append(backend)
        is_shared = backend in in_use
        in_use.add(backend)
        yield "shared" if is_shared else "own"
        in_use.discard(backend)
        fail_once(key)

    use_django()
    with performing(make_function(own_backend)) as member:
        assert set(perform_all(member).values()) == {"own"}
    assert len(set(backends)) <= 4


def blocking_attempts_reuse_cache_backends_but_share_none():
    def make_function(own_backend):
        def charge(key, item):
            with own_backend(key) as result:
                time.sleep(0.005)
            return result

        return charge

    _use_cache(make_function)


def async_attempts_reuse_cache_backends_but_share_none():
    def make_function(own_backend):
        async def charge(key, item):
            with own_backend(key) as result:
                await asyncio.sleep(0.005)
            return result

        return charge

    _use_cache(make_function)


def async_attempts_reuse_the_cache_backends_of_their_inner_tasks():
    def make_function(own_backend):
        async def work(key):
            with own_backend(key) as result:
                await asyncio.sleep(0.005)
            return result

        async def charge(key, item):
            return await asyncio.create_task(work(key))

        return charge

    _use_cache(make_function)


def scoped_session_of_a_failed_attempt_is_not_committed_by_the_next():
    import sqlalchemy
    from sqlalchemy import orm

    class Booking(orm.declarative_base()):
        __tablename__ = "bookings"
        id = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)

    def charge(key, item):
        session.add(Booking())
        fail_once(key)
        session.commit()
        return "paid"

    engine = sqlalchemy.create_engine(f"sqlite:///{sys.argv[2]}/db")
    Booking.metadata.create_all(engine)
    session = orm.scoped_session(orm.sessionmaker(engine))
    with performing(charge, concurrency=1) as member:
        perform_all(member)
    assert session.query(Booking).count() == COUNT


def failed_attempts_release_their_variables_without_the_garbage_collector():
    class Response:
        count = 0

        def __init__(self):
            Response.count += 1

        def __del__(self):
            Response.count -= 1

    def charge(key, item):
        response = Response()  # noqa: F841
        fail_once(key)
        return "paid"

    gc.disable()
    with performing(charge, concurrency=1) as member:
        perform_all(member)
        until(lambda: Response.count == 0, "all responses are freed")


def _tag_with_sentry(wrap):
    import sentry_sdk
    import structlog
    from sentry_sdk.integrations.logging import LoggingIntegration

    events = []
    inherited = []
    has_failed = threading.Event()

    def charge(key, item):
        sentry_sdk.capture_message("begun")
        inherited.extend(structlog.contextvars.get_contextvars())
        sentry_sdk.set_tag("item", key)
        structlog.contextvars.bind_contextvars(item=key)
        if key == "7" and not has_failed.is_set():
            has_failed.set()
            raise ConnectionError
        return "paid"

    sentry_sdk.init(
        "http://key@127.0.0.1:9/1",
        before_send=lambda event, _: events.append(event),  # None drops the event
        auto_enabling_integrations=False,
        auto_session_tracking=False,
        send_client_reports=False,
        integrations=[LoggingIntegration(event_level=logging.WARNING)],
    )
    with performing(wrap(charge)) as member:
        perform_all(member)
    [failure] = [each for each in events if "exception" in each]
    assert failure["tags"]["item"] == "7"
    begun = [each for each in events if each.get("message") == "begun"]
    assert [each.get("tags", {}).get("item") for each in begun] == [None] * (COUNT + 1)
    assert not inherited


def blocking_attempt_has_its_own_scope_and_context():
    _tag_with_sentry(lambda function: function)


def async_attempt_has_its_own_scope_and_context():
    def wrap(function):
        async def charge(key, item):
            return function(key, item)

        return charge

    _tag_with_sentry(wrap)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
