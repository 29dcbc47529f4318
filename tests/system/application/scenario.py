"""Takes the application through its faults, and records everything for ``checks``.

Each step waits for conditions, so a slow machine makes it longer, but no easier.
"""

import asyncio
import contextlib
import inspect
import json
import math
import os
import random
import re
import signal
import statistics
import time
from collections import Counter

import httpx

from clusterconsensus import ConsensusError
from clusterconsensus.client import Client
from tests.harness.waiting import WaitError
from tests.support.patience import PATIENCE
from tests.system.application import checks
from tests.system.application.hosts import Hosts
from tests.system.application.provider import Provider
from tests.system.application.records import (
    HOST_NAMES,
    HOSTS,
    ISLAND,
    MEMBERS,
    PRICES,
    WORKER,
    Fault,
    Listing,
    Records,
    Report,
    Rest,
)
from tests.system.application.shop.model import Product, Shop
from tests.system.application.users import BUSY, CLOSED, QUIET, SHORT_HOLD_SECONDS, Users

POLL_SECONDS = 0.2
STALL_SECONDS = 0.7
"""A synced write of the test that takes this long shows that the machine itself has stalled."""
ORDERS_PER_HOST = 5
"""How many orders each running host must take during and after a fault."""
FAILED_ATTEMPTS = 100
"""How many requests the provider refuses in an outage."""
POOL_THREAD = re.compile(r"(asyncio|ThreadPoolExecutor-\d+)_\d+")
"""Python's pools grow at their first uses and never shrink, so the test counts pools instead."""
THREAD_POOLS = 2
"""That of the event loop, and that of Django's asgiref."""
CONNECTIONS_PER_MEMBER = 6
"""The worker's client keeps a connection for each request that it has had in flight at once:
a call and its retry, and a read and a poll for each of two watches."""
STATE = ("--state", "shop.model:Shop")


async def run(folder, seed, rounds):
    """Run the scenario in an empty folder, and return its records."""
    records = Records()
    with Provider(records.attempts) as provider, Hosts(folder, provider.url) as hosts:
        hosts.install()
        async with (
            httpx.AsyncClient(
                verify=hosts.operator_context(),
                timeout=PATIENCE,
                limits=httpx.Limits(max_keepalive_connections=0),
                trust_env=False,
            ) as http,
            Client(
                list(hosts.admins.values()), "shop", tls=hosts.operator_tls(), timeout=PATIENCE
            ) as operator,
        ):
            await Scenario(hosts, provider, http, operator, records, seed).run(rounds)
        records.events = list(hosts.sentry_events())
        records.logs = hosts.logs()
    return records


class Scenario:
    def __init__(self, hosts, provider, http, operator, records, seed):
        self._hosts = hosts
        self._provider = provider
        self._http = http
        self._operator = operator
        self._records = records
        self._rng = random.Random(seed)
        self._users = Users(hosts, http, records, seed)
        self._statuses = {}
        """The latest status of each member that responds, with the time of its request."""
        self._ended = set()
        """The processes that the test has killed or stopped."""
        self._missed = set()

    async def run(self, rounds):
        """Run each step once for each round, in a random order, but deploy only once."""
        steps = [self._kill, self._freeze, self._clean_stop, self._outage] * rounds
        steps += [self._bug_and_deploy] + [self._kill_during_outage] * (rounds - 1)
        self._rng.shuffle(steps)
        async with _running(self._notice_exits(), self._notice_stalls()), self._monitoring():
            await self._start()
            async with _running(*self._users.activities()):
                await self._measure_levels()
                for step in steps:
                    await step()
                    await self._take_orders()
                    await self._rest(step.__name__.strip("_").replace("_", " "))
            await self._undo_wrong_call()
            await self._collect()

    async def _start(self):
        with self._fault("start"):
            for name in HOSTS:
                self._hosts.start(name)
            await self._recover()
        products = {
            number: Product(name=f"product {number}", price=str(cents / 100))
            for number, cents in PRICES.items()
        }
        await self._operator.call(Shop.offer, products)

    async def _measure_levels(self):
        """Record the resources after the first orders. Any member may later do the master's work,
        so all have the level of the highest."""
        await self._take_orders()
        await self._finish_orders()
        samples = [await self._resources() for _ in range(5)]  # counting is not atomic
        for group in (MEMBERS, [WORKER]):
            level = {
                kind: max(statistics.median(each[name][kind] for each in samples) for name in group)
                for kind in ("files", "threads")
            }
            level |= {"database connections": 0, "thread pools": THREAD_POOLS}
            level["client connections"] = CONNECTIONS_PER_MEMBER * len(MEMBERS) * (WORKER in group)
            self._records.levels |= dict.fromkeys(group, level)

    # -- the steps

    async def _kill(self):
        name = await self._choose_member("kill")
        with self._fault("kill", name):
            async with self._attempt_in_flight():
                self._ended.add(self._hosts.processes[name])
                self._hosts.processes[name].end()
            await self._take_orders(without=name)
            self._hosts.start(name)
            await self._recover()

    async def _freeze(self):
        name = await self._choose_member("freeze")
        with self._fault("freeze", name):
            async with self._attempt_in_flight():
                self._hosts.processes[name].send_signal(signal.SIGSTOP)
            await self._take_orders(without=name)
            self._hosts.processes[name].send_signal(signal.SIGCONT)
            await self._recover()

    async def _clean_stop(self):
        await self._restart(await self._choose_member("stop"))

    async def _restart(self, name):
        process = self._hosts.processes[name]
        with self._fault("stop", name):
            log_size = process.log.stat().st_size
            async with self._attempt_in_flight():
                self._ended.add(process)
                process.terminate()
                await _until(  # the member closes next, and must wait for its attempts
                    lambda: b"application shutdown" in process.log.read_bytes()[log_size:],
                    f"the server of {name} has stopped",
                )
            await _until(lambda: process.poll() is not None, f"{name} has exited")
            self._hosts.start(name)
            await self._take_orders(without=name)
            await self._recover()

    async def _outage(self, meanwhile=None):
        attempts = self._records.attempts
        with self._fault("outage"):
            self._provider.is_down = True
            goal = len(attempts) + FAILED_ATTEMPTS
            with self._rush():
                await _until(lambda: len(attempts) >= goal, "the provider has refused enough")
            if meanwhile:
                await meanwhile()
            self._provider.is_down = False
            await self._finish_orders()

    async def _kill_during_outage(self):
        await self._outage(meanwhile=self._kill)

    async def _bug_and_deploy(self):
        """Let an outbox's method raise for one order, and deploy the release that corrects it."""
        with self._fault("bug"):
            await self._buy_for_island()
            await self._hope(lambda: checks.is_bug_a_finding(self._records), "a report of the bug")
            with self._fault("deploy"):
                self._hosts.install_second_release()
                for name in self._rng.sample(HOSTS, len(HOSTS)):
                    await self._restart(name)
                await self._until_all(lambda status: status["state_version"] == 2, "has version 2")
            await self._finish_orders()
        await self._buy_for_island()
        await self._finish_orders()

    async def _buy_for_island(self):
        async def is_confirmed():
            purchase = await self._users.buy(WORKER, "ada", address=ISLAND)
            return purchase.confirm and purchase.confirm.outcome == "done"

        await _until(is_confirmed, "an order for the island is confirmed")

    async def _undo_wrong_call(self):
        """Withdraw all products, and put them back with the commands of the runbook."""

        async def wrong_calls():
            return (await self._history("a", "--method", "withdraw_all")).calls

        await self._operator.call(Shop.withdraw_all)
        [wrong] = await _until(wrong_calls, "the history has the wrong call")
        part = ["--part", "products", "--before", f"entry:{wrong['entry']}"]
        earlier = await self._command("a", "history", "state", *STATE, *part)
        if earlier.returncode == 3 and earlier.stdout:  # it warns that the value would change
            return
        assert earlier.returncode == 0, earlier.stderr
        done = await self._command("a", "call", "offer", earlier.stdout)
        assert done.returncode == 0, done.stderr
        self._records.prices_put_back = await self._operator.read(Shop.prices)

    # -- parts of steps

    @contextlib.contextmanager
    def _fault(self, kind, host=""):
        fault = Fault(kind, host, time.time())
        self._records.faults.append(fault)
        yield
        fault.ended = time.time()

    async def _choose_member(self, kind):
        """Return the master for the first fault of a kind, and later any member."""
        if any(fault.kind == kind for fault in self._records.faults) and self._rng.random() < 0.5:
            return self._rng.choice(MEMBERS)
        status = await self._until_all(lambda status: status["master"], "has a master")
        return status["master"]["id"]

    @contextlib.asynccontextmanager
    async def _attempt_in_flight(self):
        """Enter the block when the master waits for the provider, which responds after it."""
        attempts = self._records.attempts
        self._provider.is_responding.clear()
        count = len(attempts)
        with self._rush():
            await _until(lambda: len(attempts) > count, "an attempt is in flight")
            yield
        self._provider.is_responding.set()

    @contextlib.contextmanager
    def _rush(self):
        """Let the customers buy often. Otherwise a slow restart would multiply their orders."""
        self._users.demand = BUSY
        yield
        self._users.demand = QUIET

    async def _take_orders(self, without=None):
        """Wait until each host has taken further orders."""
        purchases = self._records.purchases
        first = len(purchases)

        def has_each_host_sold():
            sold = Counter(each.host for each in purchases[first:] if each.key)
            return all(sold[name] >= ORDERS_PER_HOST for name in HOSTS if name != without)

        with self._rush():
            await _until(has_each_host_sold, "each host has taken orders")

    async def _finish_orders(self):
        """Pause the customers, and wait until the timer and the outboxes have no work."""
        self._users.demand = CLOSED
        purchases = self._records.purchases
        await _until(
            lambda: all((each.confirm or each.place).ended < math.inf for each in purchases),
            "all requests have ended",
        )
        await _until(
            lambda: self._operator.read(Shop.is_idle, time.time() + 10 * SHORT_HOLD_SECONDS),
            "all orders are finished",
            seconds=60 + PATIENCE,  # the longest pause of an item that has failed
        )

    async def _recover(self):
        """Wait until all hosts serve reads, and the members report nothing about each other."""
        for name in HOSTS:
            await _until(
                lambda name=name: self._get(name, "health"), f"{name} serves", seconds=3 * PATIENCE
            )
        await self._until_all(
            lambda status: checks.is_recovered(each["text"] for each in status["findings"]),
            "has recovered",
        )

    async def _rest(self, step):
        """Record the watches and the resources, as soon as they are as they should be."""
        await self._finish_orders()
        rest = Rest(step, time.time(), {}, {}, {})

        async def are_watches_current():
            for tenant in HOST_NAMES:
                summary = await self._operator.read(Shop.summary, tenant)
                rest.summaries[tenant] = summary.model_dump()
            for watch in self._records.watches:
                rest.shown[watch.name] = watch.results[-1].summary if watch.results else None
            return not any(checks.outdated_watches(self._records, rest))

        async def are_resources_released():
            rest.resources = await self._resources()
            return not any(checks.excess_resources(self._records, rest))

        await self._hope(are_watches_current, "current watches")
        await self._hope(are_resources_released, "released resources")
        self._records.rests.append(rest)

    async def _hope(self, condition, what):
        """Wait for a condition, but leave a miss to the checks. A second miss costs no time."""
        try:
            await _until(condition, what, seconds=1 if what in self._missed else PATIENCE)
        except WaitError:
            self._missed.add(what)

    async def _until_all(self, condition, what):
        """Wait until a new status of each member meets a condition, and return one of them."""
        since = time.time()

        def is_met():
            fresh = [status for asked, status in self._statuses.values() if asked > since]
            return len(fresh) == len(MEMBERS) and all(map(condition, fresh)) and fresh[0]

        return await _until(is_met, f"each member {what}")

    # -- observing

    @contextlib.asynccontextmanager
    async def _monitoring(self):
        """Record the members' findings during a block. The last requests are not cancelled,
        because httpx would leave the socket of a TLS handshake open."""
        has_ended = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            for name in MEMBERS:
                group.create_task(self._monitor(name, has_ended))
            yield
            has_ended.set()

    async def _monitor(self, name, has_ended):
        while not has_ended.is_set():
            asked = time.time()
            with contextlib.suppress(httpx.TransportError):
                response = await self._http.get(f"https://{self._hosts.admins[name]}/status")
                faults = self._records.faults_between(asked, time.time())
                if response.status_code == 408 and {"freeze", "stall"} & {f.kind for f in faults}:
                    continue  # the member's time limit for the request has passed meanwhile
                for status in response.raise_for_status().json():
                    self._statuses[name] = asked, status
                    for finding in status["findings"]:
                        report = Report(name, asked, time.time(), finding["text"])
                        self._records.findings.append(report)
            await asyncio.sleep(POLL_SECONDS)

    async def _notice_exits(self):
        """End the run if a process exits by itself."""
        while True:
            for name, process in self._hosts.processes.items():
                is_running = process.poll() is None or process in self._ended
                assert is_running, f"{name} has exited; its log ends:\n{process.logged()}"
            await asyncio.sleep(POLL_SECONDS)

    async def _notice_stalls(self):
        """Record it as a fault if the machine's disk or scheduler stalls."""
        with (self._hosts.folder / "probe").open("wb", buffering=0) as probe:
            while True:
                began = time.time()
                await asyncio.sleep(POLL_SECONDS)
                probe.write(b".")
                await asyncio.to_thread(os.fsync, probe.fileno())
                if (seconds := time.time() - began - POLL_SECONDS) > STALL_SECONDS:
                    # The members need about as long again to catch up.
                    self._records.faults.append(Fault("stall", "", began, time.time() + seconds))

    async def _resources(self):
        found = {}
        for name in HOSTS:
            health = await self._get(name, "health")
            pools = [POOL_THREAD.match(thread) for thread in health["threads"]]
            found[name] = self._hosts.files(name) | {
                "threads": pools.count(None),
                "thread pools": len({match[1] for match in pools if match}),
                "database connections": health["database_connections"],
            }
        return found

    async def _collect(self):
        records = self._records
        for name in HOSTS:
            records.orders[name] = {}
            for tenant in HOST_NAMES:
                records.orders[name] |= await self._get(name, "orders", tenant)
        records.bookings = self._hosts.table("bookings")
        records.shipments = self._hosts.table("shipments")
        for name in MEMBERS:
            records.histories[name] = await self._history(name, *STATE)
        records.selection = await self._history(MEMBERS[0], *STATE, "--method", "place,confirm")

    async def _get(self, name, path, tenant="bob"):
        response = await self._http.get(f"http://{self._hosts.address(name, tenant)}/{path}")
        return response.raise_for_status().json()

    async def _history(self, name, *options):
        done = await self._command(name, "history", "calls", "--json", *options)
        return Listing(
            done.returncode, list(map(json.loads, done.stdout.splitlines())), done.stderr
        )

    async def _command(self, name, *arguments):
        return await asyncio.to_thread(self._hosts.command, name, *arguments)


@contextlib.asynccontextmanager
async def _running(*coroutines):
    """Run coroutines during a block. An error of one of them ends the block."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(each) for each in coroutines]
        yield
        for task in tasks:
            task.cancel()


async def _until(condition, what, seconds=PATIENCE):
    """Poll a plain or async condition, and return its first true result. An outage is false."""
    deadline = time.monotonic() + seconds
    reason = ""
    while True:
        try:
            result = condition()
            if result := await result if inspect.isawaitable(result) else result:
                return result
        except (ConsensusError, httpx.HTTPError) as error:
            reason = f": {error!r}"
        if time.monotonic() > deadline:
            raise WaitError(f"waited {seconds:g} s until {what}{reason}")
        await asyncio.sleep(0.05)
