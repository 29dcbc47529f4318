"""An expected error reaches its caller without ending a task, which a tracker would report."""

import asyncio
import socket
import ssl
from contextlib import aclosing
from types import SimpleNamespace

import grpc
import pytest

from clusterconsensus import ConsensusError, NoMasterError, SettingsError, sync
from clusterconsensus.celery import deliveries, messages
from clusterconsensus.celery.result_watch import watch_values
from clusterconsensus.client.attempts import Attempts
from clusterconsensus.client.connector import ConnectError
from clusterconsensus.etcd.errors import Code, EtcdError
from clusterconsensus.etcd.leases import Leases
from clusterconsensus.etcd.watch import Watches
from clusterconsensus.jobs.tasks.store_calls import StoreCalls, drive
from clusterconsensus.rate_limits import AsyncStorage
from clusterconsensus.store import Store, StoreClient
from clusterconsensus.store.caller.waiting import first_of
from clusterconsensus.store.recipes.resumable import Resumable
from clusterconsensus.store.recipes.task_records import TaskLetter
from clusterconsensus.transport.address import connect_resolved, parse_address
from clusterconsensus.transport.grpc import outgoing
from clusterconsensus.transport.sockets import open_transport
from tests.harness.ports import Ports
from tests.jobs.virtual_tasks import app, bury
from tests.participant.environments import variables
from tests.store.virtual import run as run_store
from tests.support.failed_tasks import no_task_raises, track_failed_tasks
from tests.support.patience import until
from tests.transport.grpc.helpers import attached, sealed
from tests.transport.helpers import member, run


async def refuse(*_, **__):
    raise NoMasterError("there is no master")


def check(main, error):
    """Run a coroutine function that must raise an error, while no task does."""

    async def tracked():
        failures = track_failed_tasks()
        with pytest.raises(error):
            await main()
        await asyncio.sleep(0)
        assert failures == []

    run(tracked())


@pytest.mark.essential
def test_no_task_raises_for_attempts_that_fail_beside_a_slow_first_one():
    async def unreachable():
        raise ConnectError("cannot connect")

    def give_up(address, error):
        raise NoMasterError(address)

    async def main():
        async def others(_):
            attempts.start("b", unreachable())
            return await attempts.first_success(1000)

        async with aclosing(Attempts(give_up)) as attempts:
            await attempts.run_first("a", asyncio.Event().wait(), 0, others)

    check(main, NoMasterError)


def test_no_task_raises_for_host_whose_addresses_all_refuse():
    with Ports() as ports:
        addresses = tuple((socket.AF_INET, parse_address(ports.take())) for _ in range(2))
        check(lambda: connect_resolved(asyncio.get_running_loop(), addresses), ConnectionError)


def test_no_task_raises_for_handshake_that_fails(each_loop):
    async def main():
        near, far = socket.socketpair()
        with near, far:
            far.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            opener = asyncio.get_running_loop().create_connection
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            await open_transport(opener, asyncio.Protocol(), near, ssl=context, server_hostname="a")

    check(main, ssl.SSLError)


@no_task_raises("OutgoingCall._listen")
def test_no_task_raises_for_grpc_peer_that_sends_a_malformed_notice():
    async def exchange(requests, context):
        yield b"\xff"
        await asyncio.Event().wait()

    async def main():
        a, b = member("a"), member("b")
        service, method = outgoing.EXCHANGE.strip("/").split("/")
        methods = {method: grpc.stream_stream_rpc_method_handler(exchange)}
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(service, methods)])
        server.add_insecure_port(b.address)
        await server.start()
        try:
            async with attached(a) as (transport, _):
                transport.send("shop", b, [sealed(1, a)])
                await until(lambda: transport.statistics()["fault_malformed"])
        finally:
            await server.stop(None)
        await until(
            lambda: len(asyncio.all_tasks()) == 1
        )  # the server's handler ends a little later

    run(main())


def test_no_task_raises_for_wait_that_fails_in_a_race():
    check(lambda: first_of(asyncio.Event().wait(), refuse()), NoMasterError)


@pytest.mark.parametrize("error", [StopAsyncIteration, NoMasterError, ValueError])
def test_no_task_raises_for_polled_watch_that_ends_or_fails(error):
    async def generate():
        await may_end.wait()
        if error is not StopAsyncIteration:
            raise error("failed")
        return
        yield

    async def main():
        async with aclosing(Resumable(generate)) as watch:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await anext(watch)
            may_end.set()
            await anext(watch)

    may_end = asyncio.Event()
    check(main, error)


def test_no_task_raises_for_watch_of_a_client_that_finds_no_member():
    async def main():
        async with (
            StoreClient([ports.take()], timeout=0.02) as store,
            store.watch("key") as watch,
        ):
            await anext(watch)

    with Ports() as ports:
        check(main, ConsensusError)


@pytest.mark.parametrize(
    "use",
    [lambda store: store.get("key"), lambda store: AsyncStorage(store=store).get("key")],
    ids=["directly", "as a rate limiter"],
)
def test_no_task_raises_for_start_of_a_lazy_store_that_fails(use):
    with variables(directory="data # on the second disk"):
        store = Store.from_env(lazy=True)
        check(lambda: use(store), SettingsError)


@pytest.mark.essential
@no_task_raises("Internals.atomic")
def test_no_task_raises_for_lock_request_during_a_partition():
    async def main(cluster):
        store = cluster.process()
        store.is_partitioned = True
        with pytest.raises(NoMasterError):
            await store.lock("door").acquire()

    run_store(main)


@no_task_raises("remove_task")
def test_no_task_raises_for_removal_of_a_dead_letter_that_fails(monkeypatch):
    async def main(cluster):
        _, task = app(cluster)
        await task.enqueue()
        await bury(task)
        monkeypatch.setattr(TaskLetter, "remove", refuse)
        with pytest.raises(NoMasterError):
            await task.queue.discard()

    run_store(main)


@no_task_raises("Watch.__anext__")
def test_no_task_raises_for_celery_results_whose_watches_are_closed():
    async def main(cluster):
        store = cluster.process()
        async with aclosing(watch_values(store, [b"a", b"b"])) as values:
            assert await anext(values) == []
            await store.put("a", "done")
            assert [each.value for each in await anext(values)] == [b"done"]

    run_store(main)


def test_no_task_raises_for_celery_delay_key_that_cannot_be_read(monkeypatch):
    payload = {"properties": {"delivery_info": {}}, messages.DELAY_KEY_FIELD: "delay"}
    monkeypatch.setattr(messages, "decode", lambda _: payload)
    delivery = SimpleNamespace(tag="1", entry=SimpleNamespace(deliveries=1, has_id_key=refuse))
    check(lambda: deliveries._read_messages([(delivery, b"")]), NoMasterError)


async def malformed_requests():
    raise EtcdError(Code.INTERNAL, "the request message is truncated")
    yield


def test_no_task_raises_for_etcd_renewal_that_fails():
    async def requests():
        yield SimpleNamespace(ID=1)

    leases = Leases(SimpleNamespace(change=refuse))
    check(lambda: anext(leases.keep_alive(requests())), NoMasterError)


def test_no_task_raises_for_etcd_streams_with_a_malformed_request():
    backend = SimpleNamespace(slicer=SimpleNamespace(pace=lambda: asyncio.sleep(0)))
    check(lambda: anext(Leases(backend).keep_alive(malformed_requests())), EtcdError)
    check(lambda: anext(Watches(backend, 1).watch(malformed_requests())), EtcdError)


def test_no_task_raises_for_call_of_a_job_thread_that_fails():
    async def main():
        calls = StoreCalls(store=None, loop=asyncio.get_running_loop())
        await asyncio.to_thread(drive, calls.done(refuse()))

    check(main, NoMasterError)


@no_task_raises("LoopCall._run")
def test_no_task_raises_for_blocking_call_that_fails():
    with (
        Ports() as ports,
        sync.StoreClient([ports.take()], timeout=0.02) as store,
        pytest.raises(ConsensusError, match="cannot connect"),
    ):
        store.get("key")
