"""Connections outlive a firewall that forgets idle ones, and a dead connection is noticed.

These tests must let real time pass, because the timers are the kernel's.
"""

import asyncio
import json
import signal
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest

from clusterconsensus.transport.address import UNACKED_SECONDS
from clusterconsensus.transport.grpc.server import PING_TIMEOUT_SECONDS
from clusterconsensus.transport.sockets import KEEPALIVE_SECONDS, MAX_PROBES
from tests.harness.commands import run_process
from tests.harness.processes import PIPES, ROOT, Process
from tests.harness.waiting import until
from tests.support.patience import PATIENCE
from tests.support.searches import IS_FULL
from tests.system.cluster_lifecycle.children import SOURCE, check, with_source
from tests.system.network_faults.hosts import Hosts
from tests.system.network_faults.required import require_hosts
from tests.system.network_faults.spread import Spread, others

TRANSPORTS = ["tcp", "http", "grpc"]
FIREWALL_SECONDS = 8
"""Less than the timeout that the manual tolerates."""
IDLE_SECONDS = FIREWALL_SECONDS + 1

pytestmark = pytest.mark.timeout(PING_TIMEOUT_SECONDS + 4 * PATIENCE)
only_in_searches = pytest.mark.skipif(not IS_FULL, reason="it waits for long timeouts")


@pytest.fixture(autouse=True)
def hosts_are_available():
    require_hosts()


@pytest.mark.slow
def test_idle_connections_of_all_transports_and_clients_survive(tmp_path):
    with Hosts("a") as hosts:
        hosts.forget_idle_connections(FIREWALL_SECONDS)
        program = [sys.executable, "-m", "tests.system.network_faults.idle_connections"]
        output = run_process(
            [*hosts.inside("a"), *program, str(tmp_path), str(IDLE_SECONDS)],
            cwd=ROOT,
            env=with_source(),
            capture_output=True,
            timeout=IDLE_SECONDS + 2 * PATIENCE,
        )
    assert output.returncode == 0, output.stderr.decode()
    survived = json.loads(output.stdout)
    assert survived.keys() >= {*TRANSPORTS, "client", "etcd port"}
    assert [name for name in survived if not survived[name]] == ["unprotected"]


@pytest.mark.search
@only_in_searches
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_followers_elect_a_master_without_waiting_for_a_dead_connection(tmp_path, transport):
    async def main(hosts):
        group = Spread(tmp_path, hosts)
        group.transport = transport
        group.listed = True  # all members then connect to each other when they start
        try:
            await group.restart(*group.names)
            await group.steady()
            await asyncio.sleep(2 * IDLE_SECONDS)
            await group.running.pop(master := await group.master()).kill()
            async with asyncio.timeout(UNACKED_SECONDS / 2):
                await group.progress(*others(group, master))
            await group.start(master)
            check(group, await group.finish())
        finally:
            await group.close()

    with Hosts("abc") as hosts:
        hosts.forget_idle_connections(FIREWALL_SECONDS)
        asyncio.run(main(hosts))


def ask(process, order="count"):
    process.write_line(order.encode())
    return json.loads(process.read_line())


@contextmanager
def connected(transport, sources=(SOURCE, SOURCE), firewall_seconds=FIREWALL_SECONDS):
    """Yield two hosts with firewalls, a sender on one of them, and its receiver on the other."""
    with Hosts("ab") as hosts, ExitStack() as stack:
        hosts.forget_idle_connections(firewall_seconds)
        processes = []
        for names, source in zip(("ab", "ba"), sources, strict=True):
            program = [sys.executable, "-m", "tests.system.network_faults.idle_peer", transport]
            command = [*hosts.inside(names[0]), *program, *map(hosts.address, names)]
            process = Process(command, cwd=ROOT, env=with_source(source), **PIPES)
            processes.append(stack.enter_context(process))
        sender, receiver = processes
        ask(receiver)
        ask(sender, "send")
        until(lambda: ask(receiver)["messages"] == 1, "the first message has arrived")
        time.sleep(1)  # for the responses of the transport itself
        yield hosts, sender, receiver


def check_first_connection_works(sender, receiver):
    ask(sender, "send")
    until(lambda: ask(receiver)["messages"] == 2, "the second message has arrived")
    sent = ask(sender)
    assert (sent["dials"], sent["disconnects"], ask(receiver)["disconnects"]) == (1, 0, 0)


@pytest.mark.search
@only_in_searches
@pytest.mark.parametrize("frozen", [0, 1], ids=["sender", "receiver"])
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_frozen_peer_keeps_its_idle_connection(transport, frozen):
    # A frozen gRPC sender neither sends batches nor responds to pings, so a firewall may forget it.
    seconds = 3600 if (transport, frozen) == ("grpc", 0) else FIREWALL_SECONDS
    with connected(transport, firewall_seconds=seconds) as (_, *processes):
        processes[frozen].send_signal(signal.SIGSTOP)
        time.sleep(KEEPALIVE_SECONDS + MAX_PROBES + 5)
        processes[frozen].send_signal(signal.SIGCONT)
        check_first_connection_works(*processes)


@pytest.mark.search
@only_in_searches
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_both_ends_close_an_idle_connection_to_a_dead_host(transport):
    def is_connected(process):
        with (
            open(f"/proc/{process.pid}/net/tcp") as ipv4,
            open(f"/proc/{process.pid}/net/tcp6") as ipv6,
        ):
            return any(line.split()[3] == "01" for line in (*ipv4, *ipv6))

    with connected(transport) as (hosts, sender, receiver):
        assert is_connected(sender)
        assert is_connected(receiver)
        hosts.cut("a", "b")
        time.sleep(KEEPALIVE_SECONDS + UNACKED_SECONDS + 3)
        assert not is_connected(sender)
        time.sleep(PING_TIMEOUT_SECONDS - UNACKED_SECONDS if transport == "grpc" else 7)
        assert not is_connected(receiver)
        assert ask(sender)["disconnects"] == ask(receiver)["disconnects"] == 0
