"""A client with lines whose hosts can fall silent, freeze or move, on virtual time."""

import socket
from collections import defaultdict

from clusterconsensus.client import names
from clusterconsensus.client.connector import ConnectError
from clusterconsensus.client.upgrade import NoUpgradeError
from tests.store.client.line_rig import LineRigClient, LineWires
from tests.store.client.rig import simulate


class Host:
    """The path to a member. Connections of an earlier generation are silent."""

    def __init__(self, member):
        self.member = member
        self.generation = 0
        self.is_frozen = False
        self.is_down = False
        self.lines = []

    def is_silent(self, generation):
        return self.is_frozen or generation != self.generation


class Network(LineWires):
    """Adds a DNS name, and a pool with the rules of ``client.http``."""

    def __init__(self, client):
        super().__init__(client)
        self.idle = defaultdict(list)

    def has_name(self, address):
        return True

    async def look_up(self, address):
        return tuple((socket.AF_INET, (ip, 1)) for ip in self.client.records)

    def drop_idle(self, address, keep=0):
        del self.idle[address][keep:]

    retire = drop_idle

    def drop_abandoned(self):
        """Do nothing: these connections need no handshake."""

    def connect(self, address):
        _, found = names.split_resolved(address)
        host = self.client.hosts[found[0][1][0] if found else self.client.records[0]]
        return host, host.generation

    async def request(self, address, *request):
        idle = self.idle[address]
        host, generation = idle.pop() if idle else self.connect(address)
        if host.is_down:
            raise ConnectError("refused")
        exchange = await super().request(host.member, *request)
        exchange.fault = "silent" if host.is_silent(generation) else None
        close = exchange.close

        def release():
            close()
            if exchange.fault:
                idle.clear()
            else:
                idle.append((host, generation))

        exchange.close = release
        return exchange

    async def upgrade(self, address, *request):
        host, generation = self.connect(address)
        if not self.client.has_lines:
            raise NoUpgradeError("declined")
        if host.is_down or host.is_frozen:
            raise ConnectError("unreachable")
        upgraded = await super().upgrade(host.member, *request)
        write = upgraded.end.on_write
        upgraded.end.on_write = lambda data: None if host.is_silent(generation) else write(data)
        host.lines.append(upgraded.end)
        return upgraded


class NetworkClient(LineRigClient):
    def __init__(self, rig, members, has_lines):
        self.has_lines = has_lines
        self.hosts = {}
        self.point_at(members)
        super().__init__(rig, ["store.test:1"])

    def _make_connector(self, addresses, cluster, tls):
        return Network(self)

    def point_at(self, members):
        """Give the name a new address for each member."""
        hosts = {f"10.0.0.{n}": Host(each) for n, each in enumerate(members, len(self.hosts))}
        self.hosts |= hosts
        self.records = list(hosts)

    async def open_lines(self):
        for _ in range(9):
            await self.delete("unused")
            await self.get("unused")
        self.sent.clear()
        await self.delete("unused")
        await self.get("unused")
        assert bool(self.sent) != self.has_lines

    def inject(self, fault, timeout):
        hosts = list(self.hosts.values())
        target = hosts[-1 if fault.endswith("master") else 0]
        match fault.removesuffix(" master"):
            case "silent":
                for each in hosts:
                    each.generation += 1
            case "slow":
                self.line_delay = 0.92 * timeout
                self.delay = lambda exchange: self.line_delay
            case "refused":
                target.is_down = True
                for each in target.lines:
                    each.peer.abort()
            case "frozen":
                target.is_frozen = True
            case "moved":
                for each in hosts:
                    each.is_frozen = True
                self.point_at([each.member for each in hosts])


async def members_of(rig, count):
    """Start a cluster, and return its members with the master last."""
    await rig.cluster("abc"[:count])
    return sorted(rig.stores, key=(await rig.master()).__eq__)


def with_lines(test):
    async def main(rig):
        async with NetworkClient(rig, await members_of(rig, 1), has_lines=True) as client:
            await client.open_lines()
            await test(client, rig.stores["a"])

    simulate(main)
