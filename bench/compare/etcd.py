"""``python -m bench.compare.etcd``: compare the put throughput of the etcd port with that of etcd.

Three members of each run on this machine. In each round, 64 clients load one cluster and then the
other. Each client has its own connection to the same member and sends one put at a time. The
clients implement a minimum of HTTP/2, to leave the CPUs to the members. The members' CPU time is
reported too, because it depends less on other load.
"""

import argparse
import asyncio
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from urllib.request import ProxyHandler, Request, build_opener

import msgspec
from hpack import Encoder

from bench.support.figures import Figures, cpu_seconds
from bench.support.processes import BenchError, await_start
from bench.support.workload import OUTSTANDING, VALUE, key_of
from clusterconsensus.etcd.schema import messages
from tests.harness.ports import free_ports
from tests.harness.processes import Process

CLIENTS = 64
REQUEST = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", "/etcdserverpb.KV/Put"),
    (":authority", "127.0.0.1"),
    ("content-type", "application/grpc"),
    ("te", "trailers"),
]
START_SECONDS = 30.0
"""Where etcd's command line names its port for clients."""
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, SETTINGS, PING, WINDOW_UPDATE = 0, 1, 4, 6, 8
END_STREAM, END_HEADERS, ACK = 1, 4, 1


class Cluster(msgspec.Struct):
    """Three running members, and the port that clients connect to."""

    port: int
    pids: list[int]

    def processor_seconds(self) -> float:
        """Return the total CPU time that the members have used."""
        return sum(map(cpu_seconds, self.pids))


class Cost(msgspec.Struct):
    """The throughput and the CPU time per put of one run."""

    per_second: float
    processor_us: float


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    """Encode an HTTP/2 frame."""
    head = len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big")
    return head + payload


class Client(asyncio.Protocol):
    """A minimal gRPC client that sends one put at a time until a deadline."""

    def __init__(self, place: int, clients: int) -> None:
        self.done = 0
        self.ended = asyncio.get_running_loop().create_future()
        self._place = place
        self._clients = clients
        self._deadline = 0.0
        self._buffer = b""
        self._answered = False
        encoder = Encoder()
        self._heads = encoder.encode(REQUEST), encoder.encode(REQUEST)
        """The HPACK headers of the first request, and the indexed form for later ones."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        transport.write(PREFACE + frame(SETTINGS, 0, 0, b""))
        transport.write(frame(WINDOW_UPDATE, 0, 0, (2**30).to_bytes(4, "big")))

    def begin(self, deadline: float) -> None:
        """Send the first put."""
        self._deadline = deadline
        self._put()

    def _put(self) -> None:
        stream = 2 * self.done + 1
        key = key_of(self._place + self._clients * self.done).encode()
        head = self._heads[self.done > 0]
        message = messages.PutRequest(key=key, value=VALUE).SerializeToString()
        body = b"\0" + len(message).to_bytes(4, "big") + message
        self._transport.write(
            frame(HEADERS, END_HEADERS, stream, head) + frame(DATA, END_STREAM, stream, body)
        )

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer + data
        while len(buffer) >= 9 and len(buffer) >= 9 + int.from_bytes(buffer[:3], "big"):
            size = int.from_bytes(buffer[:3], "big")
            self._frame(buffer[3], buffer[4], buffer[9 : 9 + size])
            buffer = buffer[9 + size :]
        self._buffer = buffer

    def _frame(self, kind: int, flags: int, payload: bytes) -> None:
        if kind in (SETTINGS, PING) and not flags & ACK:
            response = b"" if kind == SETTINGS else payload
            self._transport.write(frame(kind, ACK, 0, response))
        elif kind == DATA:
            self._answered = self._answered or bool(payload)
        elif kind == HEADERS and flags & END_STREAM:
            if not self._answered:  # an error response has no body
                self.connection_lost(BenchError("a put failed"))
                return
            self._answered = False
            self.done += 1
            if time.perf_counter() < self._deadline:
                self._put()
            else:
                self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.ended.done():
            return
        if exc is None:
            self.ended.set_result(None)
        else:
            self.ended.set_exception(exc)


async def load(cluster: Cluster, seconds: float, count: int = CLIENTS) -> Cost:
    """Run ``count`` clients for ``seconds``."""
    loop = asyncio.get_running_loop()
    clients = [Client(place, count) for place in range(count)]
    for client in clients:
        await loop.create_connection(
            lambda client=client: client,  # type: ignore[misc]
            "127.0.0.1",
            cluster.port,
        )
    worked, began = cluster.processor_seconds(), time.perf_counter()
    for client in clients:
        client.begin(began + seconds)
    await asyncio.gather(*(client.ended for client in clients))
    took, worked = time.perf_counter() - began, cluster.processor_seconds() - worked
    done = sum(client.done for client in clients)
    return Cost(done / took, worked / done * 1e6)


@contextmanager
def running(commands: list[list[str]], port: int, directory: Path) -> Iterator[Cluster]:
    """Start the members, and wait until the one at ``port`` accepts puts."""
    with ExitStack() as stack:
        processes = [
            stack.enter_context(Process(command, directory / f"{number}.log"))
            for number, command in enumerate(commands)
        ]
        cluster = Cluster(port, [process.pid for process in processes])
        what = f"{commands[0][0]} accepts puts"
        await_start(what, lambda: asyncio.run(load(cluster, 0.1)), START_SECONDS)
        yield cluster


def theirs(directory: Path, names: str = "abc") -> tuple[list[list[str]], int]:
    """Return the command lines of etcd members, and the first one's client port."""
    program = shutil.which("etcd")
    if program is None:
        raise BenchError("etcd was not found on the PATH: install it (Debian: etcd-server)")
    ports = free_ports(len(names))
    peers = {name: f"http://127.0.0.1:{free_ports(1)[0]}" for name in names}
    return [
        [
            program,
            f"--name={name}",
            f"--data-dir={directory / name}",
            f"--listen-client-urls=http://127.0.0.1:{port}",
            f"--advertise-client-urls=http://127.0.0.1:{port}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            "--initial-cluster=" + ",".join(f"{each}={url}" for each, url in peers.items()),
        ]
        for (name, peer), port in zip(peers.items(), ports, strict=True)
    ], ports[0]


def ours(directory: Path, names: str = "abc") -> tuple[list[list[str]], int]:
    """Return the command lines of store members, and the first one's etcd port."""
    ports = free_ports(len(names))
    members = ",".join(f"{name}=127.0.0.1:{free_ports(1)[0]}" for name in names)
    return [
        [
            *(sys.executable, "-m", "clusterconsensus", "serve", f"--name={name}"),
            f"--members={members}",
            f"--directory={directory / name}",
            f"--etcd=127.0.0.1:{port}",
            f"--client=127.0.0.1:{free_ports(1)[0]}",
        ]
        for name, port in zip(names, ports, strict=True)
    ], ports[0]


def ports_of(commands: list[list[str]], option: str) -> list[int]:
    """Return the port that an option has in each command line."""
    words = (word for command in commands for word in command)
    return [int(word.rpartition(":")[2]) for word in words if word.startswith(f"{option}=")]


def leads(port: int) -> bool:
    """Return whether the member with this etcd port is the leader."""
    request = Request(f"http://127.0.0.1:{port}/v3/maintenance/status", b"{}")
    with build_opener(ProxyHandler({})).open(request, timeout=10) as response:
        status = msgspec.json.decode(response.read())
    return bool(status["leader"] == status["header"]["member_id"])


def measure(figures: Figures, directory: Path, seconds: float) -> None:
    """Measure puts at the leader of a fresh etcd cluster, for one round."""
    directory.mkdir(parents=True)
    commands, port = theirs(directory)
    with running(commands, port, directory) as cluster:
        ports = ports_of(commands, "--listen-client-urls")
        cluster.port = next(filter(leads, ports))
        for count in OUTSTANDING:
            cost = asyncio.run(load(cluster, seconds, count))
            name = f"etcd.put.leader.{count}"
            figures.add(f"{name}.per_second", cost.per_second, "1/s")
            figures.add(f"{name}.processor", cost.processor_us, "us of all members")


def main() -> None:
    """Measure both systems and print the results."""
    parser = argparse.ArgumentParser(prog="python -m bench.compare.etcd", description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each measurement")
    options = parser.parse_args()
    found: dict[str, list[Cost]] = {"etcd": [], "ours": []}
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        clusters = {}
        for name, commands in (("etcd", theirs), ("ours", ours)):
            place = Path(directory) / name
            place.mkdir()
            clusters[name] = stack.enter_context(running(*commands(place), place))
        for _ in range(options.rounds):
            for name, cluster in clusters.items():
                found[name].append(asyncio.run(load(cluster, options.seconds)))
    for name, costs in found.items():
        print(
            f"{name:5}{median(cost.per_second for cost in costs):7,.0f} puts/s, "
            f"{median(cost.processor_us for cost in costs):5.0f} us of CPU time per put"
        )
    pairs = list(zip(found["ours"], found["etcd"], strict=True))
    speed = median(ours.per_second / theirs.per_second for ours, theirs in pairs)
    processor = median(ours.processor_us / theirs.processor_us for ours, theirs in pairs)
    print(f"ratio to etcd: throughput {speed:.2f}, CPU time per put {processor:.1f}")


if __name__ == "__main__":
    main()
