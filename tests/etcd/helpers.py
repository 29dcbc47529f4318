"""Servers and clients for the tests: a store with an etcd port, and the etcd on the PATH."""

import asyncio
import json
import shutil
import signal
from asyncio.subprocess import PIPE, STDOUT
from contextlib import asynccontextmanager
from io import BytesIO

import aiohttp
import grpc
import pytest

from clusterconsensus.etcd.front import EtcdFront
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store import Store
from tests.harness.async_processes import async_process
from tests.participant.helpers import Ports
from tests.support.patience import PATIENCE

ETCD = shutil.which("etcd")
needs_etcd = pytest.mark.needs("etcd", "etcdctl")


class Gateway:
    """A JSON client of one server."""

    def __init__(self, session, address):
        self.session = session
        self.address = address

    async def __call__(self, path, **body):
        """Return the status and the decoded response."""
        return await self.post(path, json.dumps(body))

    async def post(self, path, body, headers=None):
        url = f"http://{self.address}/v3{path}"
        async with self.session.post(url, data=BytesIO(body.encode()), headers=headers) as response:
            return response.status, json.loads(await response.text())

    async def get(self, path):
        async with self.session.get(f"http://{self.address}{path}") as response:
            return response.status, await response.text()

    @asynccontextmanager
    async def watch(self, **asked):
        """A stream of the documents that a watch gives."""
        url = f"http://{self.address}/v3/watch"
        async with self.session.post(url, json={"create_request": asked}) as answer:

            async def documents():
                async for line in answer.content:
                    yield json.loads(line)["result"]

            yield documents()


@asynccontextmanager
async def ours(base, quota_bytes=None, **options):
    """Run a one-member store. The client also has the attributes ``store`` and ``front``."""
    ports = Ports()
    store = Store("a", members={"a": ports.take()}, directory=base / "a", quota_bytes=quota_bytes)
    try:
        async with (
            store,
            EtcdFront(store, "127.0.0.1:0", **options) as front,
            aiohttp.ClientSession() as session,
        ):
            await store.participant.wait_for_master()
            gateway = Gateway(session, front.address)
            gateway.store, gateway.front = store, front
            yield gateway
        assert front._dispatcher.backlog.used == front._dispatcher.encoding.used == 0
    finally:
        ports.close()


@asynccontextmanager
async def theirs(base):
    """Run a one-member etcd. Pytest shows its log after a failure, and its stacks after a hang."""
    with Ports() as ports:
        peer, client = f"http://{ports.take()}", ports.take()
        command = [
            *(ETCD, "--data-dir", base / "etcd", "--initial-cluster", f"default={peer}"),
            *("--listen-client-urls", f"http://{client}"),
            *("--advertise-client-urls", f"http://{client}"),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
        ]
        async with async_process(command) as process, aiohttp.ClientSession() as session:
            try:
                gateway = Gateway(session, client)
                for _ in range(400):
                    try:
                        if (await gateway("/kv/put", key="AA=="))[0] == 200:
                            break
                    except aiohttp.ClientError:
                        pass
                    await asyncio.sleep(0.05)
                yield gateway
            except asyncio.CancelledError:
                process.send_signal(signal.SIGQUIT)
                await asyncio.wait_for(process.wait(), PATIENCE)
                raise


def caller(channel, call, kind="unary_unary"):
    """A call of a service by its name, with the messages that it takes."""
    name = call.rpartition("/")[2]
    response = getattr(messages, f"{name}Response", messages.PutResponse)
    return getattr(channel, kind)(
        f"/etcdserverpb.{call}",
        request_serializer=lambda message: message.SerializeToString(),
        response_deserializer=response.FromString,
    )


@asynccontextmanager
async def channel_to(address, **options):
    options = {"grpc.use_local_subchannel_pool": 1, "grpc.max_receive_message_length": -1} | options
    async with grpc.aio.insecure_channel(address, options=list(options.items())) as channel:
        yield channel


def etcdctl(address, *arguments):
    """Start etcdctl, and kill it at the end of the block if it still runs."""
    command = [shutil.which("etcdctl"), f"--endpoints={address}", *arguments]
    return async_process(command, env={"ETCDCTL_API": "3"}, stdin=PIPE, stdout=PIPE, stderr=STDOUT)
