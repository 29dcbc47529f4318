"""The measured operations, with the blocking client of each system.

Each class takes the addresses of the servers, the preferred one first, and the folder of the
certificates, which is empty without TLS.
"""

import asyncio
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from time import monotonic
from typing import Any

from bench.compare.web.backends import VALUE, RedisBackend, StoreBackend

LEASE_SECONDS = 3600


def tls_files(folder: str | Path, owner: str = "client-app") -> dict[str, str]:
    """Return the paths of a certificate, its key and its CA, by the names of ``Tls``."""
    names = {"certificate": f"{owner}.pem", "key": f"{owner}.key", "authority": "authority.pem"}
    return {kind: str(Path(folder, name)) for kind, name in names.items()}


class Ours(StoreBackend):
    """A ``sync.StoreClient``, and an async one for tasks."""

    def __init__(self, addresses: Sequence[str], certificates: str) -> None:
        from clusterconsensus import Tls, store, sync  # late, so that others do not pay for it

        tls = Tls(**tls_files(certificates)) if certificates else None
        super().__init__(lambda: sync.StoreClient(addresses, tls=tls))
        self._admin = sync.Client(addresses, "store", tls=tls)
        self._async_store = store.StoreClient(addresses, tls=tls)
        self._runner = asyncio.Runner()

    def leads(self) -> bool:
        """Return whether the first server is the master."""
        return bool(self._admin.status()["role"] == "master")

    def put_in_tasks(self, count: int, end: float) -> int:
        """Put from ``count`` tasks until ``end``, and return the number of puts."""

        async def put() -> int:
            done = 0
            while monotonic() < end:
                await self._async_store.put("greeting", VALUE)
                done += 1
            return done

        async def run() -> int:
            await self._async_store.start()
            return sum(await asyncio.gather(*(put() for _ in range(count))))

        return self._runner.run(run())


class Valkey(RedisBackend):
    """A redis-py client of the primary. Each write waits for the disks of a majority."""

    def __init__(self, addresses: Sequence[str], certificates: str) -> None:
        import redis

        super().__init__(addresses[0], is_durable=True)
        if certificates:
            files = tls_files(certificates)
            self.client = redis.Redis.from_url(
                f"rediss://{addresses[0]}",
                socket_timeout=None,
                ssl_certfile=files["certificate"],
                ssl_keyfile=files["key"],
                ssl_ca_certs=files["authority"],
            )


class Etcd:
    """A grpcio client of one member. Its locks reuse one lease, as etcd's own clients do."""

    def __init__(self, addresses: Sequence[str], certificates: str) -> None:
        import grpc

        from clusterconsensus.etcd.schema import messages

        options = [("grpc.enable_http_proxy", 0)]
        if certificates:
            pem = {kind: Path(path).read_bytes() for kind, path in tls_files(certificates).items()}
            keys = grpc.ssl_channel_credentials(pem["authority"], pem["key"], pem["certificate"])
            channel = grpc.secure_channel(addresses[0], keys, options)
        else:
            channel = grpc.insecure_channel(addresses[0], options)

        def method(service: str, name: str) -> Any:
            request = getattr(messages, f"{name}Request")
            decode = getattr(messages, f"{name}Response").FromString
            call = channel.unary_unary(f"/{service}/{name}", request.SerializeToString, decode)
            return lambda **fields: call(request(**fields), wait_for_ready=True)

        self._put = method("etcdserverpb.KV", "Put")
        self._range = method("etcdserverpb.KV", "Range")
        self._grant = method("etcdserverpb.Lease", "LeaseGrant")
        self._status = method("etcdserverpb.Maintenance", "Status")
        self._lock = method("v3lockpb.Lock", "Lock")
        self._unlock = method("v3lockpb.Lock", "Unlock")

    def leads(self) -> bool:
        """Return whether the server is the leader."""
        status = self._status()
        return bool(status.leader == status.header.member_id)

    def prepare(self) -> None:
        self._put(key=b"greeting", value=VALUE)

    def get(self) -> bytes:
        return self._range(key=b"greeting").kvs[0].value

    def get_local(self) -> bytes:
        return self._range(key=b"greeting", serializable=True).kvs[0].value

    @cached_property
    def _lease(self) -> int:
        return self._grant(TTL=LEASE_SECONDS).ID

    def lock(self) -> None:
        self._unlock(key=self._lock(name=b"report", lease=self._lease).key)


BACKENDS = {"ours": Ours, "valkey": Valkey, "etcd": Etcd}
