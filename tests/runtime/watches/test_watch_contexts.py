"""A watch yields what ``read`` returns to the same caller, whatever that has in its context."""

import asyncio
import contextlib
import contextvars
import sys
from collections import Counter

import aiohttp
import pytest
import sentry_sdk
import structlog

from clusterconsensus import Machine, Participant, query
from clusterconsensus.admin import Admin
from clusterconsensus.calls.watch import digest_of
from clusterconsensus.client import Client
from clusterconsensus.transport.asgi.listener import Listener
from clusterconsensus.transport.http import HttpTransport
from tests.harness.ports import Ports
from tests.harness.processes import ROOT, Process
from tests.participant.helpers import cluster, run
from tests.participant.tills import waiting
from tests.support.patience import PATIENCE, until

USERS = ("ada", "bob")
TENANT = contextvars.ContextVar("tenant", default="")
RUNS = Counter()


class Mail(Machine):
    inboxes: dict[str, list[str]] = {}  # noqa: RUF012

    def send_to_all(self, text: str) -> None:
        for user in USERS:
            self.inboxes.setdefault(user, []).append(f"{text} {user}")

    @query
    def inbox(self) -> list[str]:
        user = TENANT.get() or structlog.contextvars.get_contextvars()["user"]
        return self.inboxes.get(user, [])

    @query
    def runs(self) -> int:
        RUNS["all"] += 1
        return len(self.inboxes)

    @query
    def counted_runs(self) -> int:
        return RUNS["all"]


def bind_field(user):
    structlog.contextvars.bind_contextvars(user=user)


@contextlib.asynccontextmanager
async def mounted(tmp_path, log_in, kind=Mail):
    """Yield a member, and for each user an address whose middleware logs that user in."""

    def behind_middleware(user):
        async def app(scope, receive, send):
            block = log_in(user)
            with block if kind is Bank else contextlib.nullcontext():
                await admin.app(scope, receive, send)

        return app

    async with contextlib.AsyncExitStack() as stack:
        members = await stack.enter_async_context(cluster(tmp_path, "a", state=kind()))
        admin = await stack.enter_async_context(Admin(members["a"]))
        servers = [Listener(behind_middleware(x), "127.0.0.1:0", lifespan=False) for x in USERS]
        for server in servers:
            await server.start()
            stack.push_async_callback(server.stop)
        yield members["a"], [server.address for server in servers]


async def expect_own_mail(member, watches):
    results = await waiting(member, *watches)
    await member.call(Mail.send_to_all, "hello")
    assert await asyncio.gather(*results) == [["hello ada"], ["hello bob"]]


@pytest.mark.essential
@pytest.mark.parametrize("log_in", [TENANT.set, bind_field], ids=["variable", "structlog"])
def test_watches_of_two_clients_get_their_own_results(tmp_path, log_in):
    async def main():
        async with (
            mounted(tmp_path, log_in) as (member, addresses),
            Client(addresses[0], "shop", timeout=PATIENCE) as ada,
            Client(addresses[1], "shop", timeout=PATIENCE) as bob,
        ):
            watches = [ada.watch(Mail.inbox), bob.watch(Mail.inbox)]
            assert [await anext(each) for each in watches] == [[], []]
            await expect_own_mail(member, watches)

    run(main())


async def expect_own_held_reads(member, addresses):
    async def hold(address):
        url = f"http://{address}/_clusterc/shop/read"
        async with session.post(url, json={"question": ["inbox", [], {}]}) as response:
            return await response.json()

    headers = {"Clusterconsensus-Unless": digest_of(b"[]")}
    async with aiohttp.ClientSession(headers=headers) as session:
        results = asyncio.gather(*map(hold, addresses))
        await until(lambda: member.status().watches == 2)
        await member.call(Mail.send_to_all, "hello")
        assert await results == [["hello ada"], ["hello bob"]]


def test_held_reads_of_two_users_get_their_own_results(tmp_path):
    async def main():
        async with mounted(tmp_path, TENANT.set) as (member, addresses):
            await expect_own_held_reads(member, addresses)

    run(main())


@pytest.mark.parametrize("log_in", [TENANT.set, bind_field], ids=["variable", "structlog"])
def test_watches_of_two_users_on_a_member_get_their_own_results(tmp_path, log_in):
    async def main():
        async with cluster(tmp_path, "a", state=Mail()) as members:
            watches = [members["a"].watch(Mail.inbox) for _ in USERS]
            for user, watch in zip(USERS, watches, strict=True):
                log_in(user)
                assert await anext(watch) == []
            await expect_own_mail(members["a"], watches)

    run(main())


SERVE_WITH_SENTRY = """
import sys, sentry_sdk
from clusterconsensus.cli import main

class Nowhere(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        pass

sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Nowhere)
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.slow
def test_clients_of_serve_share_a_run_although_sentry_is_active(tmp_path):
    async def main(address):
        async with contextlib.AsyncExitStack() as stack:
            clients = [Client(address, "shop", timeout=PATIENCE) for _ in range(5)]
            watches = [(await stack.enter_async_context(x)).watch(Mail.runs) for x in clients]
            assert [await anext(each) for each in watches] == [0] * 5
            await clients[0].call(Mail.send_to_all, "hello")
            assert [await anext(each) for each in watches] == [2] * 5
            assert await clients[0].read(Mail.counted_runs) == 5 + 1

    with Ports() as ports:
        address = ports.take()
        command = [sys.executable, "-c", SERVE_WITH_SENTRY, "serve", f"--state={__name__}:Mail"]
        command += ["--cluster=shop", "--name=a", f"--members=a={ports.take()}"]
        command += [f"--client={address}", f"--directory={tmp_path / 'a'}"]
        with Process(command, tmp_path / "log", cwd=ROOT):
            run(main(address))


@pytest.mark.parametrize("listener", ["admin", "transport"])
def test_clients_of_a_members_listener_share_a_run_despite_a_task_factory(tmp_path, listener):
    scope = contextvars.ContextVar("scope")

    def create_task(loop, work, *, context=None, **options):
        """Give each task its own scope, as Sentry does."""
        context = (context or contextvars.copy_context()).copy()
        context.run(scope.set, object())
        return asyncio.Task(work, loop=loop, context=context, **options)

    async def main(address):
        asyncio.get_running_loop().set_task_factory(create_task)
        async with (
            over_http(tmp_path, HttpTransport(address), address) as member,
            Admin(member, address="127.0.0.1:0") as admin,
            contextlib.AsyncExitStack() as stack,
        ):
            address = admin.address if listener == "admin" else address
            clients = [Client(address, "shop", timeout=PATIENCE) for _ in range(8)]
            watches = [(await stack.enter_async_context(x)).watch(Mail.runs) for x in clients]
            assert {await anext(each) for each in watches} == {0}
            results = await waiting(member, *watches)
            RUNS.clear()
            await member.call(Mail.send_to_all, "hello")
            assert set(await asyncio.gather(*results)) == {2}
            assert RUNS["all"] < len(clients) / 2

    with Ports() as ports:
        run(main(ports.take()))


def over_http(tmp_path, transport, address):
    options = {"members": {"a": address}, "directory": tmp_path, "transport": transport}
    return Participant(cluster="shop", member="a", state=Mail(), **options)


def log_in_by_host(scope):
    TENANT.set("ada" if dict(scope["headers"])[b"host"].startswith(b"localhost") else "bob")


class GuardedTransport(HttpTransport):
    async def app(self, scope, receive, send):
        log_in_by_host(scope)
        await super().app(scope, receive, send)


def test_users_of_a_transport_with_a_replaced_app_get_their_own_results(tmp_path):
    async def main(address):
        async with (
            over_http(tmp_path, GuardedTransport(address), address) as member,
            Client(address.replace("127.0.0.1", "localhost"), "shop", timeout=PATIENCE) as ada,
            Client(address, "shop", timeout=PATIENCE) as bob,
        ):
            watches = [ada.watch(Mail.inbox), bob.watch(Mail.inbox)]
            assert [await anext(each) for each in watches] == [[], []]
            await expect_own_mail(member, watches)

    with Ports() as ports:
        run(main(ports.take()))


def test_users_behind_middleware_of_an_admin_listener_get_their_own_results(tmp_path):
    def by_path(app):
        async def middleware(scope, receive, send):
            _, user, path = scope["path"].split("/", 2)
            TENANT.set(user)
            await app(scope | {"path": f"/{path}"}, receive, send)

        return middleware

    async def main():
        async with (
            cluster(tmp_path, "a", state=Mail()) as members,
            Admin(members["a"], address="127.0.0.1:0") as admin,
        ):
            admin.app.add_middleware(by_path)
            await expect_own_held_reads(members["a"], [f"{admin.address}/{x}" for x in USERS])

    run(main())


def test_request_that_follows_a_users_request_lends_its_context_to_no_other_client(tmp_path):
    """A pipelined request inherits the context of the one before it."""

    def as_ada(app):
        async def middleware(scope, receive, send):
            TENANT.set("ada")
            await app(scope, receive, send)

        return middleware

    body = '{"question": ["inbox", [], {}]}'
    pipelined = (
        "GET /missing HTTP/1.1\r\nHost: localhost\r\n\r\n"
        "POST /_clusterc/shop/read HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n"
        "Content-Type: application/json\r\nClusterconsensus-Unless: other\r\n"
        f"Content-Length: {len(body)}\r\n\r\n{body}"
    )

    async def main():
        TENANT.set("bob")
        async with (
            cluster(tmp_path, "a", state=Mail()) as members,
            Admin(members["a"], address="127.0.0.1:0") as admin,
            Client(admin.address, "shop", timeout=PATIENCE) as client,
        ):
            admin.app.add_middleware(as_ada)
            reader, writer = await asyncio.open_connection(*admin.address.split(":"))
            with contextlib.closing(writer):
                writer.write(pipelined.encode())
                assert (await reader.read()).endswith(b"[]")
            watch = client.watch(Mail.inbox)
            assert await anext(watch) == []
            await members["a"].call(Mail.send_to_all, "hello")
            assert await anext(watch) == ["hello bob"]

    run(main())


USER_BY_TASK = {}


class Bank(Machine):
    version: int = 0

    def change(self) -> None:
        self.version += 1

    @query
    def user_of_task(self) -> tuple[int, str | None]:
        return self.version, USER_BY_TASK.get(asyncio.current_task())

    @query
    def user_of_sentry(self) -> tuple[int, str | None]:
        RUNS["all"] += 1
        event = sentry_sdk.get_isolation_scope().apply_to_event({}, {})
        return self.version, event.get("user", {}).get("id")


@contextlib.contextmanager
def user_by_task(user):
    USER_BY_TASK[asyncio.current_task()] = user
    try:
        yield
    finally:
        del USER_BY_TASK[asyncio.current_task()]


@contextlib.contextmanager
def user_in_sentry(user):
    with sentry_sdk.isolation_scope() as scope:
        scope.set_user({"id": user})
        yield


@pytest.mark.essential
@pytest.mark.parametrize(
    ("log_in", "method"), [(user_by_task, Bank.user_of_task), (user_in_sentry, Bank.user_of_sentry)]
)
def test_shared_run_cannot_see_a_user_that_is_no_part_of_its_key(tmp_path, log_in, method):
    async def main():
        async with (
            mounted(tmp_path, log_in, Bank) as (member, addresses),
            Client(addresses[0], "shop", timeout=PATIENCE) as ada,
            Client(addresses[1], "shop", timeout=PATIENCE) as bob,
        ):
            await member.call(Bank.change)  # the first call also opens a session
            assert await ada.read(method) == (1, "ada")
            watches = [ada.watch(method), bob.watch(method)]
            assert [await anext(each) for each in watches] == [(1, None)] * 2
            results = await waiting(member, *watches)
            RUNS.clear()
            await member.call(Bank.change)
            assert await asyncio.gather(*results) == [(2, None)] * 2
            assert RUNS["all"] == (log_in is user_in_sentry)

    run(main())
