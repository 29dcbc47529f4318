"""The lifecycle of calls: cancellation, memory budgets, pacing and the loss of the leader."""

import asyncio
import itertools
import logging
import random
from collections import Counter
from contextlib import asynccontextmanager, closing
from types import SimpleNamespace

import aiohttp
import pytest

from clusterconsensus.etcd import budget, dispatch, grpc, leader, leases
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.concurrency import Locks
from clusterconsensus.etcd.errors import LEADER_FAILED, NO_LEADER, EtcdError
from clusterconsensus.etcd.front import EtcdFront
from clusterconsensus.etcd.http2 import PREFACE, block, frame
from clusterconsensus.etcd.leases import Leases
from clusterconsensus.etcd.responses import grpc_prefix
from clusterconsensus.etcd.schema import messages
from clusterconsensus.runtime.requests import query_slices
from clusterconsensus.settings import Settings
from clusterconsensus.store import Store
from tests.etcd.differences import text
from tests.etcd.helpers import caller, channel_to, ours
from tests.participant.helpers import FAST, Ports, run
from tests.support.garbage import left_in_cycles
from tests.support.patience import until
from tests.support.searches import how_many

POST = b"POST /v3/%b HTTP/1.1\r\nHost: localhost\r\n"


def grpc_call(stream, path, message, *headers):
    head = block((":path", path), ("content-type", "application/grpc"), *headers)
    body = message.SerializeToString()
    return frame(1, 4, stream, head) + frame(0, 1, stream, grpc_prefix(len(body)) + body)


@asynccontextmanager
async def sending(here, data):
    """Send bytes on a connection that never opens its flow-control window."""
    _, writer = await asyncio.open_connection(*here.address.split(":"))
    writer.write(data)
    try:
        yield writer
    finally:
        writer.transport.abort()


@pytest.mark.parametrize(
    ("protocol", "ending"),
    [*itertools.product(("grpc", "json"), ("disconnect", "deadline", "stop")), ("grpc", "reset")],
)
def test_abandoned_call_cancels_its_handler_once(tmp_path, monkeypatch, caplog, protocol, ending):
    steps, may_finish = [], asyncio.Event()

    async def lock(self, request):
        steps.append("started")
        try:
            await asyncio.Event().wait()
        finally:
            steps.append("cancelled")
            await may_finish.wait()
            steps.append("cleaned up")

    monkeypatch.setattr(Locks, "lock", lock)
    timeout = "200m" if ending == "deadline" else "1H"
    call = grpc_call(1, "/v3lockpb.Lock/Lock", messages.LockRequest(), ("grpc-timeout", timeout))
    post = POST % b"lock/lock" + f"Grpc-Timeout: {timeout}\r\n\r\n".encode()

    async def main():
        async with ours(tmp_path) as here:
            async with sending(here, PREFACE + call if protocol == "grpc" else post) as writer:
                await until(lambda: steps)
                if ending == "disconnect":
                    writer.close()
                elif ending == "reset":
                    writer.write(frame(3, 0, 1, bytes(4)))
                if ending != "stop":
                    await until(lambda: "cancelled" in steps)
                stopping = asyncio.create_task(here.front.__aexit__(None, None, None))
                await until(lambda: "cancelled" in steps)
            await until(lambda: not here.front._listener._detectors)
            may_finish.set()
            await stopping
        assert steps == ["started", "cancelled", "cleaned up"]

    run(main())
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


def test_disconnect_within_a_json_body_applies_and_logs_nothing(tmp_path, caplog):
    async def main():
        partial = POST % b"kv/put" + b'Content-Length: 99\r\n\r\n{"key": "YQ=="}'
        async with ours(tmp_path) as here:
            async with sending(here, partial):
                await until(lambda: here.front._dispatcher.backlog.used)
            await until(lambda: not here.front._dispatcher.backlog.used)
            assert await here.store.get("a") is None

    run(main())
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


UNREAD = PREFACE + b"".join(
    grpc_call(stream, "/etcdserverpb.KV/Range", messages.RangeRequest(key=b"k"))
    for stream in range(1, 80, 2)
)


def test_unread_responses_stay_within_budget_while_others_are_served(tmp_path, monkeypatch):
    monkeypatch.setattr(dispatch, "ENCODING_BYTES_PER_CONNECTION", 500_000)

    async def main():
        async with ours(tmp_path) as here, channel_to(here.address) as channel:
            await here.store.put("k", bytes(200_000))
            async with sending(here, UNREAD):
                await until(lambda: here.front._dispatcher.encoding.used)
                get, request = caller(channel, "KV/Range"), messages.RangeRequest(key=b"k")
                for response in await asyncio.gather(*(get(request) for _ in range(20))):
                    assert len(response.kvs[0].value) == 200_000
                _, document = await here("/kv/range", key=text(b"k"))
                assert document["kvs"][0]["value"] == text(bytes(200_000))
                assert 0 < here.front._dispatcher.encoding.used <= 500_000

    run(main())


@pytest.mark.parametrize("waits_for_turn", [False, True])
def test_abandoned_calls_leave_no_cycle_that_holds_their_responses(
    tmp_path, monkeypatch, waits_for_turn
):
    if waits_for_turn:  # as on a busy member
        monkeypatch.setattr(query_slices, "PAUSE_ITERATIONS", 1_000)

    async def main():
        async with ours(tmp_path) as here:
            await here.store.put("k", bytes(200_000))
            if waits_for_turn:
                here.store.participant.client_access.driver().queries._slices._seconds = 0
            with left_in_cycles(asyncio.CancelledError) as errors:
                async with sending(here, UNREAD):
                    await until(lambda: here.front._dispatcher.encoding.used)
                await until(lambda: not here.front._dispatcher.running)
            assert not errors

    run(main())


@pytest.mark.parametrize(
    ("module", "limit", "value"),
    [(grpc, "UNREAD_SECONDS", 0.05), (dispatch, "BACKLOG_BYTES_PER_CONNECTION", 10_000)],
)
def test_unread_responses_are_dropped_at_a_limit(tmp_path, monkeypatch, module, limit, value):
    monkeypatch.setattr(grpc, "UNREAD_SECONDS", 1000)
    monkeypatch.setattr(module, limit, value)

    async def main():
        put = grpc_call(99, "/etcdserverpb.KV/Put", messages.PutRequest(key=b"last"))
        async with ours(tmp_path) as here:
            await here.store.put("k", bytes(20_000))
            async with sending(here, UNREAD + put):
                await until(lambda: here.store.known_revision == 3)
                await until(lambda: len(here.front._dispatcher.running) <= 1)

    run(main())


def test_unread_results_of_writes_hold_back_only_writes_that_return_data(tmp_path, monkeypatch):
    monkeypatch.setattr(dispatch, "RESULT_BYTES", 100_000)
    monkeypatch.setattr(dispatch, "RESULT_WAIT_SECONDS", 0.01)
    monkeypatch.setattr(grpc, "UNREAD_SECONDS", 1000)
    put = messages.PutRequest(key=b"k", prev_kv=True)

    async def main():
        async with ours(tmp_path) as here:
            results = here.front._dispatcher.results
            await here.store.put("k", bytes(500_000))
            async with sending(here, PREFACE + grpc_call(1, "/etcdserverpb.KV/Put", put)):
                await until(lambda: results.used)
                _, document = await here("/kv/put", key=text(b"k"), prev_kv=True)
                assert "too many requests" in document["error"]
                await here("/kv/put", key=text(b"k"))
                monkeypatch.setattr(dispatch, "RESULT_WAIT_SECONDS", 1000)
                waiting = asyncio.create_task(here("/kv/put", key=text(b"k"), prev_kv=True))
                await until(lambda: results.is_contended)
            assert (await waiting)[1]["prev_kv"]["version"] == "3"
            assert results.used == 0

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("steps_per_slice", [1, 30])
def test_slicer_fills_one_slice_per_loop_iteration(monkeypatch, steps_per_slice):
    monkeypatch.setattr(budget, "SLICE_SECONDS", steps_per_slice)
    slices = []
    monkeypatch.setattr(budget, "time", SimpleNamespace(monotonic=lambda: len(slices)))

    async def main():
        slicer = budget.TimeSlicer()
        iteration = 0

        async def work():
            for _ in range(3):
                await slicer.pace()
                slices.append(iteration)

        working = asyncio.gather(*(work() for _ in range(100)))
        while not working.done():
            iteration += 1
            await asyncio.sleep(0)

    run(main())
    assert set(Counter(slices).values()) == {steps_per_slice}


@pytest.mark.slow
def test_renewals_on_one_stream_share_log_entries_and_keep_their_order(tmp_path, monkeypatch):
    monkeypatch.setattr(leases, "RENEWALS_BYTES", leases.MAX_RENEWALS * leases.RENEWAL_BYTES)

    async def requests():
        for id in range(1, 1001):
            yield messages.LeaseKeepAliveRequest(ID=id)

    async def main():
        async with ours(tmp_path) as here:
            await here("/lease/grant", ID=700, TTL=500)
            renewed = [each async for each in Leases(Backend(here.store)).keep_alive(requests())]
            assert [each.ID for each in renewed] == list(range(1, 1001))
            assert {each.ID: each.TTL for each in renewed if each.TTL} == {700: 500}
            assert here.store.participant.status().commit_sequence < 100

    run(main())


@pytest.mark.parametrize(("was_submitted", "error"), [(False, NO_LEADER), (True, LEADER_FAILED)])
def test_no_leader_is_reported_late_and_only_for_unsubmitted_writes(was_submitted, error):
    async def main():
        never, submitted = asyncio.Event(), []
        participant = SimpleNamespace(
            has_master=True, settings=Settings(), wait_for_master=never.wait
        )
        backend, loop = (
            Backend(SimpleNamespace(participant=participant)),
            asyncio.get_running_loop(),
        )
        backend._leaderless_seconds = wait = 3 * leader.CHECK_SECONDS
        for _ in range(100):  # earlier requests must not shorten the wait
            await backend.in_time(lambda: asyncio.sleep(0))

        async def write():
            submitted.append(True)
            participant.has_master = False
            await never.wait()

        participant.has_master, started = was_submitted, loop.time()
        with pytest.raises(EtcdError, match=f"^{error}$"):
            await backend.in_time(write)
        assert loop.time() - started >= wait
        assert bool(submitted) is was_submitted

    run(main())


def test_watch_that_requires_a_leader_survives_an_election(tmp_path):
    async def main():
        async with ours(tmp_path) as here, channel_to(here.address) as channel:
            backend, election = here.front._dispatcher.backend, [False] * 3
            backend.election_seconds = 100
            backend.leader._has_leader = lambda: election.pop() if election else True
            stream = caller(channel, "Watch/Watch", "stream_stream")(
                metadata=[("hasleader", "true")]
            )
            await stream.write(messages.WatchRequest(create_request={"key": b"k"}))
            assert (await stream.read()).created
            await until(lambda: not election)
            await here.store.put("k", "")
            assert (await stream.read()).events

    run(main())


@pytest.mark.slow
def test_member_that_has_long_had_no_leader_refuses_a_watch_that_requires_one(tmp_path):
    def member(name):
        return Store(name, members=members, directory=tmp_path / name, settings=FAST)

    async def first_line(requires_leader):
        async with (
            aiohttp.ClientSession() as session,
            session.post(
                f"http://{address}/v3/watch",
                json={"create_request": {"key": text(b"k")}},
                headers={"Grpc-Metadata-hasleader": "true"} if requires_leader else {},
            ) as response,
        ):
            return (await response.content.readline()).decode()

    async def main():
        limit = dispatch.LEADERLESS_ELECTIONS * FAST.election_timeout_seconds
        async with member("a") as store, EtcdFront(store, address):
            async with member("b"):
                await store.put("k", "")
            await until(lambda: not store.participant.has_master)
            await until(lambda: store.participant.status().master_unchanged_seconds > limit)
            assert NO_LEADER in await first_line(True)
            assert '"created"' in await first_line(False)
            async with member("b"):
                await store.put("k", "")
                assert '"created"' in await first_line(True)

    with closing(Ports()) as ports:
        members, address = {name: ports.take() for name in "ab"}, ports.take()
        run(main())


@pytest.mark.parametrize(("seconds", "is_refused"), [(3.9, False), (4.0, True)])
def test_time_without_a_leader_counts_from_its_loss(seconds, is_refused):
    status = SimpleNamespace(master=None, master_unchanged_seconds=seconds)
    participant = SimpleNamespace(has_master=False, settings=Settings())
    backend = Backend(SimpleNamespace(participant=participant))
    backend.status = lambda: status
    assert backend.is_leaderless_for(4.0) is is_refused
    participant.has_master = True  # the cached status is outdated
    assert not backend.is_leaderless_for(4.0)


def boundary_fields(descriptor, rng, member, depth=0):
    """Return random arguments for a message, with boundary values."""
    fields = {}
    for field in descriptor.fields:
        if rng.random() < 0.4 or depth > 4:
            continue
        if field.message_type:
            value = boundary_fields(field.message_type, rng, member, depth + 1)
        else:
            choices = {
                field.TYPE_BYTES: (b"\0", b"a", b"\xff", bytes(65537)),
                field.TYPE_STRING: ("", "\x1b", "http://:x"),
                field.TYPE_BOOL: (True,),
                field.TYPE_ENUM: (-1, 1, 2, 99),
                field.TYPE_INT64: (-(2**63), -1, 1, 2**63 - 1),
                field.TYPE_UINT64: (member, 2**64 - 1),
            }
            value = rng.choice(choices[field.type])
        fields[field.name] = [value] if field.is_repeated else value
    return fields


@pytest.mark.slow
@pytest.mark.search
def test_boundary_values_in_any_field_cause_no_internal_error(tmp_path, caplog):
    async def main():
        rng = random.Random(0)
        async with ours(tmp_path) as here, channel_to(here.address) as channel:
            dispatcher = here.front._dispatcher
            member = dispatcher.backend.header().member_id
            for _ in range(how_many(3, 60)):
                calls = []
                for method in dispatcher.methods.values():
                    request = method.request(
                        **boundary_fields(method.request.DESCRIPTOR, rng, member)
                    )
                    call = channel.unary_stream(method.grpc)(
                        request.SerializeToString(), timeout=0.15
                    )
                    calls.append(call.read())
                await asyncio.gather(*calls, return_exceptions=True)
            assert (await here("/kv/put", key="YQ=="))[0] == 200

    run(main())
    assert not [record for record in caplog.records if record.exc_info]
