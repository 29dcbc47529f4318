"""The examples of the manual run, and have the results that the text describes."""

import ast
import asyncio
import contextlib
import functools
import os
import re
import shlex
import ssl
import sys
import textwrap
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, patch
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import grpc
import prometheus_client
import pytest
from fastapi import FastAPI

import clusterconsensus
from clusterconsensus import Member, OutcomeUnknownError, Participant, Tls, sync
from clusterconsensus.admin import Admin
from clusterconsensus.cli import main
from clusterconsensus.client import Client
from clusterconsensus.store import Store
from clusterconsensus.transport.grpc import GrpcTransport, clients_pb2, clients_pb2_grpc
from clusterconsensus.transport.http import HttpTransport
from tests.harness.commands import process_output
from tests.manual.pages import ADDRESS, Page, stated_output
from tests.participant.helpers import Ports
from tests.store.shared.helpers import stop_member
from tests.support.documents import FENCE, TEXTS, example, read
from tests.support.patience import PATIENCE
from tests.sync.helpers import until
from tests.transport.http.helpers import running


def examples_of(group):
    """Give a test the fixture ``page`` for a group, and run it in a loop if it is async."""

    def decorate(test):
        @functools.wraps(test)
        def run(**fixtures):
            if (coroutine := test(**fixtures)) is not None:
                asyncio.run(asyncio.wait_for(coroutine, PATIENCE))
            assert not fixtures["page"].remaining, "the test does not run these examples"

        return pytest.mark.parametrize("page", [group], indirect=True)(run)

    return decorate


@pytest.fixture
def page(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    with contextlib.closing(Ports()) as ports:
        yield Page(request.param, ports)


@pytest.fixture
def tls(page, capsys):
    """Run the commands of the security page, and copy their files as it describes."""
    text = example("security/cluster-certificates") + example("security/client-certificate")
    for command in re.findall(r"^ *clusterconsensus (certs .*)$", text, re.MULTILINE):
        assert main(command.split()) == 0
    for name in ("member-a.pem", "member-a.key", "authority.pem"):
        os.link(f"certs/{name}", name)
    capsys.readouterr()
    return Tls(certificate="member-a.pem", key="member-a.key", authority="authority.pem")


def stock():
    guide = Page("custom-state", None)
    guide.run("class-stock")
    return guide["Stock"]()


def one_member(page, directory="data"):
    return {"member": "a", "members": {"a": page.localize("10.0.0.1:7001")}, "directory": directory}


def get(page, url):
    with build_opener(ProxyHandler({})).open(page.localize(url), timeout=PATIENCE) as response:
        return response.read()


def get_with_certificate(page, url):
    """Fetch a URL with a client certificate of the fixture ``tls``."""
    context = ssl.create_default_context(cafile="authority.pem")
    context.check_hostname = False  # the certificate names the manual's address
    context.load_cert_chain("certs/client-web.pem", "certs/client-web.key")
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))
    with opener.open(page.localize(url), timeout=PATIENCE) as response:
        return response.read()


@contextlib.asynccontextmanager
async def background(coroutine):
    async with asyncio.TaskGroup() as group:
        task = group.create_task(coroutine)
        yield
        task.cancel()


@pytest.mark.slow
def test_listeners_on_network_addresses_have_tls_or_allow_plain_text():
    """The other tests move addresses to loopback, where this mistake would raise nothing."""
    listeners = [
        text
        for path in TEXTS
        for _, source in FENCE.findall(read(path))
        for node in ast.walk(ast.parse(textwrap.dedent(source)))
        if isinstance(node, ast.Call)
        and re.match(r"(\w+Transport|Admin|EtcdFront)\(", text := ast.unparse(node))
        and (address := ADDRESS.search(text))
        and not address[0].startswith("127.")
    ]
    assert listeners
    assert [each for each in listeners if not re.search("tls=|plain_text=True", each)] == []


@examples_of("examples/bank_accounts.py")
def test_bank_refuses_the_transfer_in_its_second_run(page, capsys):
    for _ in range(2):
        page.execute(page.localize(page.text), __name__="__main__")
    balances = "{'ann': 40, 'bob': 60}\n"
    assert capsys.readouterr().out == f"{balances}refused: ann cannot pay 60\n{balances}"


@examples_of("examples/apple_shop.py")
async def test_apple_shop_sells_consecutive_numbers(page):
    lines = asyncio.Queue()
    source = page.localize(page.text).replace("sleep(1)", "sleep(0)")
    page.execute(source, print=lambda line, **_: lines.put_nowait(line))
    async with background(page["main"]("a")):
        for number in (1, 2):
            assert await lines.get() == f"a sold apple number {number}"


@examples_of("store")
async def test_store_opens_and_gets_the_sum_from_a_retry(page, capsys):
    async def work():
        async def lose_response(*arguments, **options):
            retry.return_value = await change(*arguments, **options)
            raise OutcomeUnknownError("timed out")

        store, retry = page["store"], AsyncMock()
        change = store.change
        await store.counter("orders").add(1)
        with patch.multiple(store, change=lose_response, retry=retry):
            await page.arun("retry")
        assert (page["total"], retry.await_count) == (2, 1)

    page.run("members")
    blocking, asynchronous = page.take("blocking"), page.take("async")
    await asyncio.to_thread(page.execute, blocking.replace("store-data", "other"), name="a")
    await page.execute(f"{asynchronous}    await work()", work=work)
    assert capsys.readouterr().out == stated_output(blocking + asynchronous) == "1\n1\n"


@examples_of("store-client")
async def test_store_clients_add_to_a_counter(page, capsys):
    store = Store(**one_member(page))
    blocking, asynchronous = page.take("blocking"), page.take("async")
    async with store, Admin(store, address=page.localize("10.0.0.1:7200")):
        await asyncio.to_thread(page.execute, blocking)
        await store.counter("orders").reset()
        await page.execute(asynchronous)
        assert await store.counter("orders").value() == 1
    assert capsys.readouterr().out == stated_output(blocking + asynchronous) == "1\n1\n"


async def starts_reacts_and_closes(page):
    def participant(**options):
        member = Member("a", page.localize("10.0.0.1:7001"))
        return Participant(
            cluster="shop", member=member, state=page["Till"](), directory="b", **options
        )

    await page.arun("wait-for-master")
    lines, shown = asyncio.Queue(), asyncio.Queue()
    page.run("class-display", show=shown.put)
    async with participant(event_handler=page["Display"]()) as first:
        page.names |= {"shop": first, "print": lambda *words: lines.put_nowait(words)}
        async with background(page.arun("events")):
            await page.arun("init-master", name="a")
            await first.call(page["Till"].sell, 2)
            assert (await lines.get(), await shown.get()) == (("sell", {"count": 2}), 2)
    del page.names["print"]
    second = participant()
    closing = asyncio.create_task(page.arun("wait-closed", shop=second))
    await asyncio.to_thread(until, lambda: second.is_master)
    await page.arun("read")
    await second.aclose()
    await closing
    assert page["sold"] == 2


async def refuses(page):
    page.run("class-soldout")
    async with Participant(
        cluster="stall", state=page["Stall"](), **one_member(page, "~/stall")
    ) as shop:
        assert await page["buy"](shop) == ({}, 201)
        assert await page["buy"](shop) == ({"error": "no apples"}, 409)


async def sweeps(page):
    page.run("class-seats")
    state = page["Seats"]()
    async with Participant(cluster="shop", state=state, **one_member(page, "seats")) as shop:
        await shop.call(page["Seats"].hold, 1, 0)
        await shop.call(page["Seats"].hold, 2, 3600)
        await asyncio.to_thread(until, lambda: state.held_until.keys() == {2})


async def watches(page):
    shown = asyncio.Queue()
    state = page["Till"]()
    async with (
        Participant(cluster="shop", state=state, **one_member(page, "watched")) as shop,
        background(page.arun("watch", shop=shop, print=shown.put_nowait)),
    ):
        assert await shown.get() == 0
        await shop.call(page["Till"].sell, 2)
        assert await shown.get() == 2
    del page.names["print"]
    page.run("watch-feed")
    chat_class = page["Chat"]
    async with Participant(cluster="chat", state=chat_class(), **one_member(page, "chat")) as chat:
        feed = page["feed"](chat)
        first = asyncio.ensure_future(anext(feed))
        await asyncio.gather(*(chat.call(chat_class.post, str(n)) for n in range(250)))
        entries = [await first] + [await anext(feed) for _ in range(249)]
        assert entries == list(enumerate(chat.state.messages, 1))
        assert await anext(page["feed"](chat, 200)) == entries[200]


async def serves_clients(page):
    page.run("query")
    address = page.localize("127.0.0.1:8001")
    options = {"cluster": "shop", "member": "a", "members": {"a": address}}
    for form in ("blocking-client", "async-client"):
        state, transport = page["Till"](), HttpTransport(address)
        async with Participant(**options, state=state, directory=form, transport=transport):
            if coroutine := await asyncio.to_thread(page.execute, page.take(form)):
                await coroutine
            else:
                await asyncio.to_thread(page["client"].close)


@pytest.mark.slow
@examples_of("classes")
def test_replicated_class_runs_in_each_way_of_the_guide(page, tls, capsys):
    page.names |= {name: getattr(clusterconsensus, name) for name in clusterconsensus.__all__}
    page.run("class-till")
    blocking, asynchronous = page.take("blocking"), page.take("async")
    for _ in range(2):
        page.execute(blocking.replace("till-data", "other"))
    assert capsys.readouterr().out == stated_output(blocking) + "4\n"
    asyncio.run(page.execute(asynchronous))
    assert capsys.readouterr().out == stated_output(asynchronous) == "2\n"
    for part in (starts_reacts_and_closes, refuses, sweeps, watches, serves_clients):
        asyncio.run(asyncio.wait_for(part(page), PATIENCE))
    assert capsys.readouterr().out == "2\n8\n" * 2
    page.run("any-call")
    options = one_member(page, "~/till-data")
    with sync.Participant(cluster="shop", state=page["Till"](), **options) as shop:
        assert shop.submit(page["any_call"](Mock(randrange=min))) == 3
        assert shop.call(page["Till"].sell, -1) == 2


@pytest.mark.slow
@examples_of("changing")
def test_each_version_of_the_shop_keeps_the_values_of_the_previous_one(page):
    options, currencies = one_member(page), []
    for version in range(1, 8):
        page.run(f"version-{version}")
        with sync.Participant(cluster="shop", state=page["Shop"](), **options) as shop:
            shop.call(page["Shop"].place, "tea")
            until(lambda version=version: shop.status().state_version == version)
            if version >= 2:
                with pytest.raises(clusterconsensus.ApplyError, match="must not be empty"):
                    shop.call(page["Shop"].place, "")
            if version == 5:
                shop.call(page["Shop"].place, "tea")
                currencies = shop.read(lambda state: [each.currency for each in state.orders])
                assert (currencies[:4], currencies[-1]) == (["EUR"] * 4, "USD")
            if version == 6:
                shop.call(page["Shop"].move_limit)
                kept = shop.read(lambda state: [each.currency for each in state.orders])
                assert kept == [*currencies, "USD"]
            if version == 7:
                assert shop.read(lambda state: (len(state.orders), state.limit_cents)) == (8, 10000)


@pytest.mark.slow
@examples_of("custom-state")
async def test_custom_state_submits_and_restarts(page, capsys):
    page.run("class-stock")
    blocking, asynchronous = page.take("blocking"), page.take("async")
    await asyncio.to_thread(page.execute, blocking.replace("stock-data", "other"))
    await page.execute(asynchronous)
    assert capsys.readouterr().out == stated_output(blocking + asynchronous) == "5\n5\n"

    page.names |= {name: getattr(clusterconsensus, name) for name in clusterconsensus.__all__}
    page.run("class-largestock")
    page.run("deposit")
    options = {"cluster": "shop", **one_member(page)}
    async with Participant(state=page["LargeStock"](), **options) as first:
        await page.arun("submit-all", participant=first)
        assert (page["left"], page["results"]) == (5, [4, 2])
    async with Participant(state=page["LargeStock"](), **options) as second:
        assert await second.read(lambda stock: stock.items["apple"]) == 4

    await asyncio.to_thread(Path("stock.json").write_text, '{"plum": 7}')
    member = clusterconsensus.Member("a", options["members"]["a"])
    options = {"cluster": "shop", "member": member, "directory": "imported"}
    async with Participant(state=page["Stock"](), **options) as third:
        await page.arun("init-master", participant=third)
        assert await third.submit(["plum", 1]) == 8


@pytest.mark.slow
@examples_of("disk")
def test_state_on_disk_resumes_and_rebuilds(page, capsys, caplog):
    caplog.set_level("INFO", "clusterconsensus")
    source = page.take("class-documents")
    page.execute(source)
    assert capsys.readouterr().out == stated_output(source)
    page.execute(source)
    assert "resumed the state" in caplog.text
    Path("archive-data/state/0").unlink()
    page.execute(source)
    assert "rebuilding the state" in caplog.text
    assert capsys.readouterr().out == "2\n3\n"


@pytest.mark.slow
@examples_of("threads")
def test_admin_listener_runs_beside_a_blocking_participant(page, tls):
    page.execute(
        page.take("beside").replace("...", "status = get('https://127.0.0.1:7200/status')"),
        participant=sync.Participant(cluster="shop", state=stock(), **one_member(page)),
        get=functools.partial(get_with_certificate, page),
        tls=tls,
    )
    assert b"shop" in page["status"]


@examples_of("notebook")
async def test_notebook_cell_frees_the_directory_for_its_second_run(page):
    first, second = (Participant(cluster="shop", state=stock(), **one_member(page)) for _ in "12")
    await first.start()
    await page.arun("restart", participant=first)
    async with second:
        assert await second.submit(["pear", 1]) == 1


@pytest.mark.slow
@examples_of("sharing")
def test_worker_setups_start_and_stop_their_member(page, monkeypatch, capsys):
    async def serve():
        page.execute(asynchronous)
        async with page["store"]:
            await page["view"]()
            await page["store"].put("color", "red")

    monkeypatch.setenv("MEMBER", "a")
    page.run("members")
    blocking, asynchronous = page.take("blocking"), page.take("async")
    try:
        page.execute(blocking)
        with page["store"] as store:
            page["view"]()
            store.counter("views").reset()
            asyncio.run(serve())
    finally:
        stop_member("var/shop/a")
    assert capsys.readouterr().out == stated_output(blocking + asynchronous) == "1\n1\n"

    options = one_member(page, "var/shop/a")
    admin = functools.partial(Admin, address=page.localize("127.0.0.1:7201"))
    with sync.Store(**options) as member, sync.beside(member, admin):
        page.run("storeclient")
        with page["store"] as client:
            assert client.get("color") == b"red"

    create = page.take("shop-py").replace("...", "cluster='shop', state=stock(), **options")
    page.execute(create, Participant=sync.Participant, stock=stock, options=one_member(page))
    monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(participant=page["participant"]))
    page.run("gunicorn-conf-py")
    page["post_fork"](None, None)
    assert page["participant"].submit(["apple", 1]) == 1
    page["worker_exit"](None, None)

    page.execute(create)
    with contextlib.ExitStack() as at_exit:
        with patch("atexit.register", at_exit.callback):
            page.run("wsgi-py", get_wsgi_application=Mock())
        assert page["participant"].submit(["apple", 1]) == 2


@pytest.mark.slow
@examples_of("http")
async def test_http_client_uses_the_member(page, tls):
    """tests/transport/http/test_docs.py runs the curl commands."""
    address = page.localize("127.0.0.1:8001")
    async with background(page.arun("class-stock")), Client([address], "shop") as client:
        await client.submit(["apple", 5], timeout=PATIENCE)
        await page.arun("import-client")
    assert page["left"] == page["seen"] == 4
    page.run("app-mount", app=FastAPI())
    assert page["app"].routes[-1].path == "/_clusterc"
    page.run("tls", Tls=Tls, address=address)


@pytest.mark.slow
@examples_of("grpc")
async def test_grpc_client_changes_the_stock_and_reads_with_tls(page, tls, monkeypatch, capsys):
    def apples(channel):
        request = clients_pb2.ReadRequest(cluster="shop", question='"apple"')
        with contextlib.suppress(grpc.RpcError):  # the member is still starting
            return clients_pb2_grpc.ClientsStub(channel).Read(request, timeout=PATIENCE).answer

    address = page.localize("127.0.0.1:8001")
    monkeypatch.setenv("no_grpc_proxy", "127.0.0.1")
    monkeypatch.setitem(sys.modules, "clients_pb2", clients_pb2)
    monkeypatch.setitem(sys.modules, "clients_pb2_grpc", clients_pb2_grpc)
    monkeypatch.setattr(sys, "argv", ["till.py", address])
    page.run("grpctransport")
    shop = example("http/class-stock")
    shop = shop.replace("HttpTransport(address)", "transport").partition("\nwith contextlib")[0]
    page.execute(page.localize(shop))
    async with background(page["main"]()):
        with grpc.insecure_channel(address) as channel:
            await asyncio.to_thread(until, lambda: apples(channel))
        await asyncio.to_thread(page.run, "till-py")
    assert "20: 25 left\n-100: refused: only 25 of apple are left\n" in capsys.readouterr().out

    files = {"authority": "authority.pem", "key": "client-web.key", "certificate": "client-web.pem"}
    options = {"member": "a", "members": {"a": address}, "directory": "~/stock-data"}
    transport = GrpcTransport(address, tls=tls)
    async with Participant(cluster="shop", state=page["Stock"](), transport=transport, **options):
        page.run("credentials", **{k: read(Path("certs", v)).encode() for k, v in files.items()})
        with page["channel"] as channel:
            assert await asyncio.to_thread(apples, channel) == "25"


@examples_of("etcd")
async def test_embedded_etcd_port_responds(page):
    fetch = functools.partial(asyncio.to_thread, get, page, "http://127.0.0.1:2379/version")
    await page.arun(
        "etcdfront", "got = await fetch()", store=Store(**one_member(page)), fetch=fetch
    )
    assert b"etcdserver" in page["got"]


@pytest.mark.slow
@examples_of("security")
async def test_generated_certificates_start_a_member(page, tls):
    page.run("tcptransport")
    async with Store(**one_member(page), transport=page["transport"]) as store:
        assert await store.counter("starts").add() == 1


@examples_of("settings")
def test_example_settings_are_valid(page):
    page.run("settings")
    assert page["settings"].validate().election_timeout_seconds == 3


@pytest.mark.slow
@examples_of("monitoring")
async def test_admin_listener_reports_the_member(page, tls):
    first, second = (Participant(cluster="shop", state=stock(), **one_member(page)) for _ in "12")
    fetch = functools.partial(
        asyncio.to_thread, get_with_certificate, page, "https://127.0.0.1:7200/status"
    )
    await page.arun("import-admin", "got = await fetch()", participant=first, fetch=fetch, tls=tls)
    assert b"shop" in page["got"]
    async with second:
        await page.arun("app-mount", participant=second, app=FastAPI())


@examples_of("metrics")
async def test_collector_reports_the_member(page, monkeypatch):
    registry = prometheus_client.CollectorRegistry()
    monkeypatch.setattr(prometheus_client, "REGISTRY", registry)
    monkeypatch.setattr(prometheus_client, "start_http_server", Mock())  # its port is fixed
    async with Participant(cluster="shop", state=stock(), **one_member(page)) as participant:
        page.run("registry", participant=participant)
        metrics = await asyncio.to_thread(prometheus_client.generate_latest, registry)
    assert b'clusterconsensus_server_running{cluster="shop",member="a"} 1' in metrics


@pytest.mark.slow
@examples_of("extending")
def test_files_suite_passes_for_real_files(page):
    """tests/manual/examples runs the two slower suites."""
    Path("suites.py").write_text(page.take("filessuite"))
    Path("shop.py").write_text("from clusterconsensus.storage.files import RealFiles as MyFiles\n")
    check = "import suites, clusterconsensus.testing as t; print(t.examine(suites.TestMyFiles).ok)"
    assert process_output([sys.executable, "-c", check], timeout=PATIENCE) == b"True\n"


@pytest.mark.slow
@examples_of("deployment")
def test_shell_commands_reach_the_tls_server(page, tls):
    serve, commands = (
        page.localize(re.sub(r",[bc]=[\d.:]+|\\\n", "", text))
        for text in (example("deployment/serve"), example("deployment/shell"))
    )
    Path("import.sh").write_text('#!/bin/sh\necho "$CLUSTERCONSENSUS_TOKEN" > token\n')
    Path("import.sh").chmod(0o700)
    script = f'clusterconsensus() {{ {shlex.quote(sys.executable)} -m clusterconsensus "$@"; }}\n'
    port = int(page.localize("10.0.0.1:7200").rpartition(":")[2])
    with running(Path.cwd(), port, "-m", *serve.split()):
        output = process_output(["sh", "-ec", script + commands], timeout=PATIENCE)
    assert b"red" in output.split()
    assert int(read(Path("token"))) > 0
