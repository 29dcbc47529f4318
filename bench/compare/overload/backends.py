"""One async client of each system, with connections of its own.

Each class takes the addresses of the members, the preferred one first, and the folder of the
certificates. Its objects are async context managers.
"""

from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any, Self

import grpc

from bench.compare.remote.backends import tls_files
from clusterconsensus import ConsensusError, Tls
from clusterconsensus.client import Client
from clusterconsensus.client.channel import TIMEOUT_SECONDS
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store import StoreClient

KEY = "orders"
CALL_ERRORS = (ConsensusError, grpc.RpcError)


@cache
def _tls(certificates: str) -> Tls:
    return Tls(**tls_files(certificates))


class Ours:
    """A ``StoreClient`` that increments a counter."""

    def __init__(self, addresses: Sequence[str], certificates: str) -> None:
        self._addresses = addresses
        self._tls = _tls(certificates)
        self._store = StoreClient(addresses, tls=self._tls)

    async def __aenter__(self) -> Self:
        await self._store.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._store.aclose()

    async def write(self) -> None:
        await self._store.counter(KEY).add()

    async def leads(self) -> bool:
        """Return whether the first member is the master."""
        async with Client(self._addresses[:1], "store", tls=self._tls) as client:
            return bool((await client.status())["role"] == "master")


class Etcd:
    """A grpcio channel that puts a key, because etcd has no increment.

    It connects to one member at a time, and a call waits for that connection within its timeout.
    """

    def __init__(self, addresses: Sequence[str], certificates: str) -> None:
        pem = {kind: Path(path).read_bytes() for kind, path in tls_files(certificates).items()}
        keys = grpc.ssl_channel_credentials(pem["authority"], pem["key"], pem["certificate"])
        options = [
            ("grpc.enable_http_proxy", 0),
            ("grpc.use_local_subchannel_pool", 1),  # otherwise all channels share one connection
            ("grpc.default_authority", "127.0.0.1"),
        ]
        self._channel = grpc.aio.secure_channel(f"ipv4:{','.join(addresses)}", keys, options)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._channel.close()

    async def write(self) -> None:
        await self._call("KV", "Put", key=KEY.encode(), value=b"1")

    async def leads(self) -> bool:
        """Return whether the connected member is the leader."""
        status = await self._call("Maintenance", "Status")
        return bool(status.leader == status.header.member_id)

    async def _call(self, service: str, name: str, **fields: bytes) -> Any:
        request = getattr(messages, f"{name}Request")
        decode = getattr(messages, f"{name}Response").FromString
        path = f"/etcdserverpb.{service}/{name}"
        call = self._channel.unary_unary(path, request.SerializeToString, decode)
        return await call(request(**fields), timeout=TIMEOUT_SECONDS, wait_for_ready=True)


BACKENDS: dict[str, type[Ours | Etcd]] = {"ours": Ours, "etcd": Etcd}
