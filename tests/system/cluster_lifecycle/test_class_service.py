"""Watches and timers of a class under ``serve --state``, whose master is killed."""

import asyncio
import contextlib
import sys

import pytest

from clusterconsensus import Machine, query, sync, timer
from clusterconsensus.client import Client
from tests.harness.commands import run_process
from tests.harness.ports import Ports
from tests.harness.processes import ROOT, Process
from tests.harness.waiting import until
from tests.participant.environments import environment
from tests.participant.tills import Tills
from tests.support.patience import PATIENCE

pytestmark = pytest.mark.slow

COMMAND = [sys.executable, "-m", "clusterconsensus"]
SALES = 60


class Seat(Machine):
    until: float | None = None
    lateness: list[float] = []  # noqa: RUF012

    def hold(self, seconds: float) -> None:
        self.until = self.context.time + seconds

    def is_over(self, now: float) -> bool:
        return self.until is not None and self.until <= now

    @timer(when=is_over)
    def expire(self) -> None:
        self.lateness.append(self.context.time - self.until)
        self.until = None

    @query
    def expiries(self) -> list[float]:
        return list(self.lateness)


def path_of(kind):
    return f"{kind.__module__}:{kind.__name__}"


@contextlib.contextmanager
def served(kind, tmp_path):
    """Run three members, and return the master's process and all addresses, the master's first."""
    with Ports() as ports, contextlib.ExitStack() as stack:
        members = ",".join(f"{name}={ports.take()}" for name in "abc")
        addresses = [ports.take() for _ in "abc"]
        processes = []
        for name, address in zip("abc", addresses, strict=True):
            options = {"name": name, "directory": tmp_path / name, "client": address}
            variables = environment(cluster="shop", members=members, **options)
            command = [*COMMAND, "serve", "--state", path_of(kind)]
            process = Process(command, tmp_path / f"{name}.log", env=variables, cwd=ROOT)
            processes.append(stack.enter_context(process))
        for address in addresses:
            with sync.Client(address, "shop", timeout=PATIENCE) as client:
                client.ping_master()
        with sync.Client(addresses, "shop", timeout=PATIENCE) as client:
            client.transfer_master("a")
        yield processes[0], addresses


def test_watch_of_a_client_rises_to_the_final_result_although_its_member_is_killed(tmp_path):
    seen = {"apple": [], "pear": []}

    async def main(master, addresses):
        async def follow(item):
            async for count in client.watch(Tills.count, item):
                seen[item].append(count)
                if count == SALES:
                    return

        async with Client(addresses, "shop", timeout=PATIENCE) as client:
            apples, pears = (asyncio.create_task(follow(item)) for item in seen)
            for number in range(SALES):
                if number % (SALES // 2) == 0:
                    await asyncio.to_thread(
                        until, lambda count=number: count in seen["apple"], seconds=PATIENCE
                    )
                if number == SALES // 2:
                    master.kill()
                await client.call(Tills.sell, "apple")
            await asyncio.wait_for(apples, PATIENCE)
            assert pears.cancel()

    with served(Tills, tmp_path) as (master, addresses):
        asyncio.run(main(master, addresses))
    assert seen["apple"] == sorted({0, *seen["apple"], SALES})
    assert seen["pear"] == [0]


def test_hold_expires_once_although_its_master_is_killed_and_the_log_replays(tmp_path):
    with (
        served(Seat, tmp_path) as (master, addresses),
        sync.Client(addresses, "shop", timeout=PATIENCE) as client,
    ):
        client.call(Seat.hold, 2)
        master.kill()
        until(lambda: client.read(Seat.expiries), seconds=PATIENCE, pause=0.1)
        client.call(Seat.expire)  # as if a former master's call arrived late
        [late] = client.read(Seat.expiries)
        assert late >= 0
    command = [*COMMAND, "replay", str(tmp_path / "b"), "--state", path_of(Seat), "--previous", "."]
    done = run_process(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
