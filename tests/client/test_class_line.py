"""On a line, a class's calls keep the results, errors, timeouts and permissions of HTTP."""

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor

import pytest

from clusterconsensus import (
    ApplyError,
    DeniedError,
    InvalidChangeError,
    OutcomeUnknownError,
    Participant,
    QueryError,
    sync,
)
from clusterconsensus.calls import Permission
from clusterconsensus.client import Client, class_lines, failover, line_dialer
from clusterconsensus.client.submit_window import WINDOW
from clusterconsensus.runtime import applier
from clusterconsensus.runtime.clients.class_line_server import ClassLineServer
from clusterconsensus.runtime.clients.client_handler import ParticipantClientHandler
from clusterconsensus.transport import line_frames
from clusterconsensus.transport.responder import Caller
from clusterconsensus.transport.tls import CLIENT_NAME
from tests.client.line_helpers import Patch, Shop, SoldOut, query_runs, with_shops
from tests.participant.environments import variables
from tests.participant.helpers import FAST, error_of
from tests.support.patience import PATIENCE, until
from tests.system.fuzz.line import Recorder
from tests.transport.certificates import names_of, write

any_member = pytest.mark.parametrize(
    "names", ["a", pytest.param("abc", marks=pytest.mark.slow)], ids=["master", "follower"]
)


def gather(calls):
    return asyncio.gather(*calls, return_exceptions=True)


def shown(found):
    if isinstance(found, Exception):
        return type(found), str(found), getattr(found, "__notes__", None)
    return found


@pytest.mark.essential
@any_member
@with_shops
async def test_concurrent_calls_share_a_group_and_keep_their_own_results(shops, names):
    await shops.start(names)
    client = await shops.client()
    found = await gather(client.call(Shop.describe, key) for key in range(20))
    keys, positions, sessions, tokens = zip(*found, strict=True)
    assert keys == tuple(range(20))
    assert set(positions) == {0}
    assert len(set(sessions)) == 1
    assert sorted(set(tokens)) == list(tokens)
    assert await gather(client.read(Shop.blob, size) for size in range(3)) == [b"", b"\0", b"\0\0"]
    assert not shops.http
    assert sum(shops.groups) == 20
    assert len(shops.groups) <= 2


@pytest.mark.slow
@any_member
@with_shops
async def test_errors_on_a_line_equal_those_over_http(shops, names):
    async def outcomes():
        calls = [
            client.call(Shop.refuse, "a"),
            client.call(Shop.crash, "b"),
            client.call(Shop.echo, b"c"),
            client.call(Shop.seats),
            client.read(Shop.study, "refusal"),
            client.read(Shop.study, "bug"),
            client.read(Shop.sum, consistency="eventual"),
            client.read(Shop.sum, consistency="local", max_staleness_seconds=-1),
            client.read(Shop.sum, consistency="local", max_staleness_seconds=float("-inf")),
        ]
        return [shown(each) for each in await gather(calls)]

    await shops.start(names)
    client = await shops.client()
    query_runs.clear()
    on_line = await outcomes()
    assert query_runs == ["refusal", "bug"]
    assert sum(shops.groups) == 4
    shops.monkeypatch.setattr(class_lines, "MAX_CALL_BYTES", 0)
    assert await outcomes() == on_line
    assert sum(shops.groups) == 4
    assert issubclass(on_line[0][0], SoldOut)
    assert on_line[1:3] == [(ApplyError, "apply raised KeyError: 'b'", None), b"c"]
    assert on_line[5][0] is QueryError


@pytest.mark.slow
@with_shops
async def test_unset_fields_and_computed_defaults_survive_the_line(shops):
    await shops.start()
    client = await shops.client()
    patches = [Patch(), Patch(price=0), Patch(name="", price=0)]
    expected = [[], ["price"], ["name", "price"]]
    assert await gather(client.call(Shop.patch, each) for each in patches) == expected
    assert len(shops.groups) < 3
    assert await gather(client.read(Shop.given, each) for each in patches) == expected
    assert not shops.http

    def order(self, order: dict) -> object:
        """The method as a client knows it whose record has no such field yet."""

    shops.groups.clear()
    ids = await gather(client.call(order, {}) for _ in range(5))
    assert {type(each) for each in ids} == {int}
    assert len(set(ids)) == 5
    assert shops.groups == [1] * 5
    assert not shops.http


@pytest.mark.slow
@with_shops
async def test_call_that_the_member_rejects_spares_its_neighbours(shops):
    def add(self, seconds: str) -> int:
        """Another version of the method."""

    await shops.start()
    client = await shops.client()
    found = await gather([client.call(Shop.add), client.call(add, "x"), client.call(Shop.add)])
    assert (found[0], type(found[1]), found[2]) == (1, InvalidChangeError, 2)


@pytest.mark.slow
@with_shops
async def test_thousand_calls_at_once_are_each_applied_once_in_their_order(shops):
    await shops.start()
    client = await shops.client()
    assert await gather(client.call(Shop.add) for _ in range(1000)) == [*range(1, 1001)]
    assert await gather(client.read(Shop.sum) for _ in range(1000)) == [1000] * 1000
    assert not shops.http


@with_shops
async def test_large_calls_and_results_leave_the_line_to_small_ones(shops):
    await shops.start()
    client = await shops.client()
    large = class_lines.LARGE_BYTES + 1
    assert await client.call(Shop.echo, bytes(class_lines.MAX_CALL_BYTES), 0) == b""
    assert shops.http == ["submit"]
    for _ in range(2):  # the first result shows that the method's results may be large
        assert await client.call(Shop.echo, b"\0", large) == bytes(large)
        assert await client.read(Shop.blob, large) == bytes(large)
    assert await client.call(Shop.add) == 1
    assert shops.http == ["submit", "submit", "read"]


@with_shops
@pytest.mark.slow
async def test_calls_of_some_kilobytes_use_a_line_of_their_own(shops):
    await shops.start()
    client = await shops.client()
    servers = {True: set(), False: set()}
    add_call = ClassLineServer._add_call

    def note_server(server, id, call):
        servers[len(call.packed) > class_lines.LARGE_BYTES].add(server)
        add_call(server, id, call)

    shops.monkeypatch.setattr(ClassLineServer, "_add_call", note_server)
    async with asyncio.timeout(PATIENCE):
        while not servers[True]:  # the line opens in the background
            await client.call(Shop.echo, bytes(10_000), 0)
    shops.http.clear()
    large = [client.call(Shop.echo, bytes(60_000), 0) for _ in range(20)]
    assert await gather([*large, client.call(Shop.add)]) == [*[b""] * 20, 1]
    assert not shops.http
    assert len(servers[True]) == len(servers[False]) == 1
    assert servers[True] != servers[False]


@with_shops
async def test_result_too_large_for_a_line_arrives_over_http(shops):
    await shops.start()
    client = await shops.client()
    shops.monkeypatch.setattr(line_frames, "MAX_RESPONSE_BYTES", 40_000)
    assert await client.call(Shop.echo, b"\0", 50_000) == bytes(50_000)
    assert await client.read(Shop.blob, 50_000) == bytes(50_000)
    assert shops.http == ["submit", "read"]


@any_member
@with_shops
async def test_slow_group_is_reported_in_parts(shops, names):
    await shops.start(names)
    client = await shops.client()
    parts = []
    send = ClassLineServer.send_outcomes
    shops.monkeypatch.setattr(applier, "REPORT_SECONDS", 0.0)
    shops.monkeypatch.setattr(
        ClassLineServer,
        "send_outcomes",
        lambda self, ready, session: (parts.append(len(ready)), send(self, ready, session)),
    )
    assert await gather(client.call(Shop.add, 0.03) for _ in range(4)) == [1, 2, 3, 4]
    assert max(shops.groups) >= 3
    assert parts == [1] * 4


@pytest.mark.essential
@with_shops
async def test_calls_whose_responses_are_lost_are_applied_once(shops):
    member = await shops.start()
    relay = await shops.relay()
    client = await shops.client(relay.address)
    relay.is_open.clear()
    calls = gather(client.call(Shop.add) for _ in range(10))
    await until(lambda: member.state.total == 10)
    relay.cut()
    assert await calls == [*range(1, 11)]
    assert (member.state.total, sum(shops.groups), shops.http) == (10, 10, ["submit"] * 10)


@pytest.mark.slow
@with_shops
async def test_timeout_and_retry_of_one_call_spare_its_neighbours(shops):
    member = await shops.start()
    relay = await shops.relay()
    client = await shops.client(relay.address)
    relay.is_open.clear()
    patient = gather(client.call(Shop.add) for _ in range(3))
    hasty = asyncio.ensure_future(client.call(Shop.add, timeout=0.05))
    error = await error_of(hasty)
    assert isinstance(error, OutcomeUnknownError)
    assert not patient.done()
    relay.is_open.set()
    assert (await patient, await client.retry(error)) == ([1, 2, 3], 4)
    assert member.state.total == 4


@with_shops
async def test_pause_of_a_member_opens_no_connection(shops):
    member = await shops.start()
    relay = await shops.relay()
    client = await shops.client(relay.address)
    shops.monkeypatch.setattr(failover, "MAX_HEAD_START_SECONDS", 0.001)
    connections = relay.connections
    relay.is_open.clear()
    calls = gather([client.read(Shop.sum), *(client.call(Shop.add, 0.005) for _ in range(5))])
    await until(lambda: member.state.total == 5)
    relay.is_open.set()
    assert (await calls)[1:] == [1, 2, 3, 4, 5]
    assert (relay.connections, shops.http) == (connections, [])


@pytest.mark.slow
@with_shops
async def test_call_cancelled_before_it_has_a_number_is_never_sent(shops):
    member = await shops.start()
    client = await shops.client()
    calls = [asyncio.ensure_future(client.call(Shop.add)) for _ in range(WINDOW + 3)]
    await asyncio.sleep(0)
    for index in (5, WINDOW + 1):
        calls.pop(index).cancel()
    found = await gather(calls)
    assert found == sorted(set(found))
    assert await client.call(Shop.add) == member.state.total == WINDOW + 3


@with_shops
@pytest.mark.slow
async def test_calls_continue_once_each_after_a_namesake_has_ended_the_session(shops):
    await shops.start()
    client = await shops.client(name="till")
    await shops.client(name="till")
    assert sorted(await gather(client.call(Shop.add) for _ in range(10))) == [*range(1, 11)]


@pytest.mark.slow
@with_shops
async def test_calls_survive_the_loss_of_their_member(shops):
    await shops.start("abc", FAST)
    master, *others = shops.members
    client = await shops.client(*(each.member.address for each in shops.members))
    calls = gather(client.call(Shop.add) for _ in range(200))
    await until(lambda: master.state.total)
    await master.aclose()
    assert sorted(await calls) == [*range(1, 201)]
    assert await others[0].read(Shop.sum) == 200


@pytest.mark.slow
@with_shops
async def test_follower_without_a_master_gives_the_errors_of_http(shops):
    async def outcomes():
        calls = [client.call(Shop.add, timeout=1), client.read(Shop.sum, timeout=1)]
        found = await gather([*calls, client.read(Shop.sum, consistency="local")])
        return [type(each) for each in found]

    follower = await shops.start("abc", FAST)
    client = await shops.client()
    for each in shops.members[:2]:
        await each.aclose()
    await until(lambda: follower.status().master is None)
    on_line = await outcomes()
    assert shops.groups == [1]
    shops.monkeypatch.setattr(class_lines, "MAX_CALL_BYTES", 0)
    assert await outcomes() == on_line
    assert [each.__name__ for each in on_line[::2]] == ["NoMasterError", "int"]


@pytest.mark.essential
@pytest.mark.parametrize("permission", ["read", "submit"])
@with_shops
async def test_line_has_the_permissions_of_its_certificate(shops, permission):
    member = await shops.start(tls=write(shops.folder / "member", names_of("a", "shop")))
    names = ["app", CLIENT_NAME.format(permission=permission)]
    client = Client(member.member.address, "shop", tls=write(shops.folder / "app", names))
    await shops.stack.enter_async_context(client)
    calls = [lambda: client.read(Shop.sum), lambda: client.call(Shop.add)]
    allowed, forbidden = calls if permission == "read" else reversed(calls)
    await shops.wait_for_line(allowed)
    total = member.state.total
    assert isinstance(await error_of(forbidden()), DeniedError)
    # A client without the permission gets no session, so give it one.
    access = member.client_access
    session = await access.open_session("app", "app", None)
    head = access.cluster_id(), PATIENCE
    call = line_frames.CallMethod(*head, session, 1, 1, line_frames.encode(["add", [], {}]))
    caller = Caller("app", frozenset({Permission(permission)}))
    server = ParticipantClientHandler(member).open_line(caller)
    server.attach(transport := Recorder(), lambda: None)
    server.receive(line_frames.frame(1, call))
    await until(lambda: transport.written)
    [(_, response)] = line_frames.take_frames(transport.written, 100)
    assert (response == line_frames.REFUSED) == (permission == "read")
    total += permission == "submit"
    assert member.state.total == total


@pytest.mark.slow
@with_shops
async def test_proxy_sees_every_request(shops):
    def forward(data):
        seen.append(data.count(b"/submit HTTP/1.1"))
        upgrades.append(b"/line HTTP/1.1" in data)
        return data.replace(b"HTTP/1.1\r\n", b"HTTP/1.1\r\nX-Forwarded-For: 127.0.0.1\r\n")

    seen, upgrades, total = [], [], 0
    await shops.start()
    async with Client((await shops.relay(forward)).address, "shop", timeout=PATIENCE) as client:
        while sum(upgrades) == 0 or total < 20:
            total = await client.call(Shop.add)
    assert (sum(seen), sum(upgrades), shops.groups) == (total, 1, [])


@pytest.mark.slow
@pytest.mark.parametrize("threads", [1, 20])
@with_shops
async def test_threads_of_a_blocking_client_get_their_own_results_in_one_session(shops, threads):
    def work(first):
        keys = range(first, first + 10)
        found = [client.call(Shop.describe, key) for key in keys]
        assert [each[0] for each in found] == [*keys]
        assert client.read(Shop.blob, first) == bytes(first)
        with pytest.raises(SoldOut):
            client.call(Shop.refuse, "a")
        return {each[2] for each in found}

    member = await shops.start()
    client = sync.Client(member.member.address, "shop", timeout=PATIENCE)
    shops.stack.push_async_callback(asyncio.to_thread, client.close)
    await shops.wait_for_line(lambda: asyncio.to_thread(client.call, Shop.describe, 0))
    with ThreadPoolExecutor(threads) as pool:
        sessions = await gather(asyncio.wrap_future(pool.submit(work, n)) for n in range(threads))
    assert len(set().union(*sessions)) == 1
    assert threads > 1 or not shops.http


@pytest.mark.slow
@with_shops
async def test_blocking_calls_accept_an_endless_timeout(shops):
    member = await shops.start()
    client = sync.Client(member.member.address, "shop", timeout=math.inf)
    shops.stack.push_async_callback(asyncio.to_thread, client.close)
    await shops.wait_for_line(lambda: asyncio.to_thread(client.call, Shop.describe, 0))
    assert await asyncio.to_thread(client.read, Shop.sum) == 0
    assert not shops.http


@with_shops
async def test_calls_with_unset_fields_work_beside_methods_with_large_results(shops):
    await shops.start()
    client = await shops.client()
    large = class_lines.LARGE_BYTES + 1
    for _ in range(2):
        assert await client.read(Shop.padded, Patch(), large) == bytes(large)
        assert await client.call(Shop.patch, Patch(price=0)) == ["price"]
    assert shops.http == ["read"]


@with_shops
async def test_result_of_a_query_does_not_wait_for_later_slow_queries(shops):
    await shops.start()
    client = await shops.client()
    runs_before_writes = []
    send = ClassLineServer._send_frames
    shops.monkeypatch.setattr(
        ClassLineServer,
        "_send_frames",
        lambda *given: (runs_before_writes.append(len(query_runs)), send(*given)),
    )
    query_runs.clear()
    await asyncio.gather(*(client.read(Shop.ponder, 0.02) for _ in range(5)))
    assert runs_before_writes == [1, 2, 3, 4, 5]


@pytest.mark.slow
@with_shops
async def test_context_variable_that_a_default_sets_reaches_no_other_request(shops):
    def trace(self, traced: dict) -> str:
        """The method as a client knows it whose record has no such field yet."""

    await shops.start()
    client = await shops.client()
    assert await client.call(trace, {}) != await client.call(trace, {})
    assert await client.read(Shop.current_trace) == ""
    assert not shops.http


@pytest.mark.slow
@pytest.mark.parametrize("form", ["async", "blocking"])
@with_shops
async def test_line_on_the_unix_socket_returns_after_a_restart_of_its_member(shops, form):
    def send(verb, *arguments):
        method = getattr(client, verb)
        return method(*arguments) if form == "async" else asyncio.to_thread(method, *arguments)

    shops.monkeypatch.setattr(line_dialer, "RECONNECT_SECONDS", 0.0)
    with variables(cluster="shop", directory=shops.folder / "a"):  # the member has no client port
        members = [Participant.from_env(Shop()) for _ in range(2)]
        client = (Client if form == "async" else sync.Client).from_env(timeout=PATIENCE)
    if form == "async":
        await shops.stack.enter_async_context(client)
    else:
        shops.stack.push_async_callback(asyncio.to_thread, client.close)
    for total, member in enumerate(members, 1):
        async with member:
            await shops.wait_for_line(lambda: send("call", Shop.describe, 0))
            assert await send("call", Shop.add) == await send("read", Shop.sum) == total
            assert isinstance(await error_of(send("call", Shop.refuse, "a")), SoldOut)
            assert isinstance(await error_of(send("read", Shop.study, "bug")), QueryError)
            assert (shops.http, shops.groups) == ([], [1, 1])
