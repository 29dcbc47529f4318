"""The deploys of the manual in their order, with the check that the cluster serves after each."""

import asyncio
from contextlib import nullcontext
from dataclasses import make_dataclass

from msgspec.structs import replace

from clusterconsensus import Participant, Settings
from clusterconsensus.runtime.versions.replay import recorder, verifier
from clusterconsensus.verification.deploys import process
from clusterconsensus.verification.deploys.deployment import Deployment, expect
from clusterconsensus.verification.deploys.scenarios import traffic
from clusterconsensus.verification.deploys.versions import Booking, Ledger, Switched, deployed
from tests.machine.declared import in_force, treat_as_large, wait_for
from tests.machine.random_deploys import SETTLE_SECONDS, check_running

SIZES = ("abc", "abc", "abc", "abc", "abcde", "ab", "a")
LARGE_ITEMS = 9_000
"""More objects than a sample or a replay checkpoint covers."""


class Shop(Ledger):
    """The parts that every version has."""

    catalogue: list[str] = []  # noqa: RUF012

    def fill(self, count: int) -> None:
        self.catalogue += (f"item {number}" for number in range(count))

    def _charge(self, cents):
        return cents * self.context.version


def sale_with(*fields):
    """Return a version of the record type ``Sale``."""
    return make_dataclass("Sale", [(name, int, 0) for name in fields], bases=(Booking,))


OldSale, MixedSale, NewSale = sale_with("till"), sale_with("till", "channel"), sale_with("channel")


class Original(Shop):
    """Has the method ``book``, the attribute ``coupons`` and the field ``till``, which go away."""

    bookings: list[OldSale] = []  # noqa: RUF012
    coupons: list[int] = []  # noqa: RUF012

    def _count(self, cents):
        self.coupons.append(self.context.token)
        return cents

    def _record(self, number, token, balance):
        return OldSale(number, token, balance, till=1)


class NewParts(Shop):
    """The method, the attribute and the field that replace them."""

    bookings: list[MixedSale] = []  # noqa: RUF012
    vouchers: dict[int, int] = {}  # noqa: RUF012

    def enter(self, number: int) -> tuple[int, int]:
        self.vouchers[self.context.token] = 1
        return Ledger.book(self, number)

    def _record(self, number, token, balance):
        return MixedSale(number, token, balance, till=1, channel=int(self.context.version >= 2))


class Added(NewParts, version=2):
    """Has the old and the new parts, and a parameter that no caller passes."""

    coupons: list[int] = []  # noqa: RUF012

    def enter(self, number: int, note: str = "") -> tuple[int, int]:
        return super().enter(number)

    def move(self) -> None:
        self.vouchers.update(dict.fromkeys(self.coupons, 1))

    def _count(self, cents):
        if self.context.token not in self.vouchers:  # a call of ``book``
            self.coupons.append(self.context.token)
        return cents


class InUse(Added, Switched, version=3):
    """Its callers use ``enter``."""


class Removed(NewParts, Switched, version=4):
    """Lacks the old methods, the attribute and the parameter."""

    book = None


class Retired(Removed, retired=["coupons", "Sale.till"]):
    """Also discards the data of the attribute and of the field."""

    bookings: list[NewSale] = []  # noqa: RUF012

    def _record(self, number, token, balance):
        return NewSale(number, token, balance, channel=1)


def without_old_branches(previous):
    class Pruned(previous, oldest_version=4):
        def _charge(self, cents):
            return 4 * cents

    return Pruned


def on_another_python(previous, method):
    """Return a version that declares nothing, but computes other results or another state."""
    return type("Recomputing", (previous,), {method: lambda self, cents: 7 * cents})


def run_documented_deploys(monkeypatch, seed):
    """Let a seed choose the size of the cluster and of its state, and run all deploys."""
    if seed % 2:  # the automatic snapshots do not cover the calls of a removed method
        settings = replace(process.SETTINGS, snapshot_entries=Settings().snapshot_entries)
        monkeypatch.setattr(process, "SETTINGS", settings)
    items = LARGE_ITEMS if seed % 50 == 49 else 0
    if seed % 3 and not items:  # the same paths, at a fraction of the cost
        treat_as_large(monkeypatch, 30)
        for module in (recorder, verifier):
            monkeypatch.setattr(module, "DIGEST_OBJECTS", 10)
        items = 40
    cluster = Deployment(seed, SIZES[seed % len(SIZES)])
    original = deployed(Original)
    for name, unstarted in cluster.processes.items():
        cluster.processes[name] = unstarted.successor(original)
    cluster.run(lambda cluster: Operator(cluster, original).run(items))


class Operator:
    """An operator who follows the manual, except that the snapshots may be forgotten."""

    def __init__(self, cluster, version):
        self.cluster, self.rng, self.version = cluster, cluster.rng, version
        self.names = list(cluster.processes)
        self.kill_share = self.rng.choice((0.5, 1, 1))
        self.busy_share = self.rng.choice((0, 0, 0.5))
        self.takes_snapshots = len(self.names) == 1 or self.rng.random() < 0.3

    async def run(self, items):
        cluster, rng = self.cluster, self.rng
        await self.call("fill", items)
        if len(self.names) > 1 and rng.random() < 0.2:
            for name in rng.sample(self.names, rng.randrange(1, len(self.names))):
                await self.ask(name, lambda member, name=name: member.set_priority(name, 0))
        await self.roll_out(Added)
        await self.roll_out(InUse)
        await self.call("move")
        expect(not cluster.divergences, "V8", f"adding has caused a repair: {cluster.warnings}")
        removed = rng.choice((Removed, Retired))
        for version in (removed, pruned := without_old_branches(removed)):
            if self.takes_snapshots:
                await cluster.states()
                for name in self.names:
                    await self.ask(name, Participant.snapshot)
            await self.roll_out(version, may_stop_all=self.takes_snapshots)
        if self.takes_snapshots and removed is Removed:  # a rollback lacks retired data
            expect(not cluster.divergences, "V6", f"a snapshot did not help: {cluster.warnings}")
        if rng.random() < 0.4:
            await self.change_python(on_another_python(pruned, rng.choice(("_charge", "_count"))))
        expect(not cluster.rejected, "V7", f"a call was rejected: {cluster.rejected}")
        for name, state in (await cluster.states()).items():
            tokens = {each.token for each in state.bookings}
            expect(state.vouchers.keys() == tokens, "R8", f"{name} has lost moved data")

    async def ask(self, name, request):
        result = await self.cluster.processes[name].run(request)
        expect(not isinstance(result, Exception), "V6", f"{name} does not serve: {result!r}")

    async def call(self, method, *arguments):
        change = [method, list(arguments), {}]
        await self.ask(self.rng.choice(self.names), lambda member: member.submit(change))

    def order(self):
        return self.rng.sample(self.names, len(self.names))

    async def roll_out(self, version, may_stop_all=True):
        """Deploy a declared version, by any signal, and perhaps roll one member back meanwhile."""
        cluster, rng = self.cluster, self.rng
        previous, self.version = self.version, deployed(version)
        *first, last = self.order()
        if may_stop_all and rng.random() < 0.1:
            for name in self.names:
                await self.stop(name)
            for name in self.names:
                await self.start(name, self.version)
        else:
            for name in first:
                await self.restart(name, self.version)
            if first and rng.random() < 0.2:
                name = rng.choice(first)
                await self.restart(name, previous)
                await self.restart(name, self.version)
            await self.restart(last, self.version)
        number = version.__state_version__
        has_risen = await wait_for(lambda: in_force(cluster) == number, SETTLE_SECONDS)
        expect(has_risen, "V8", f"version {number} is not in force")
        await self.check_service()

    async def change_python(self, version):
        """Deploy a change that no version can declare: with clean stops, and without /readyz."""
        self.kill_share, self.version = 0, deployed(version)
        for name in self.order():
            await self.restart(name, self.version, waits=False)
        await self.check_service()

    async def restart(self, name, version, waits=True):
        """Restart a member under traffic, or in an idle cluster after perhaps one more call."""
        cluster, rng = self.cluster, self.rng
        if rng.random() < 0.4:  # it becomes master first, unless its priority is 0
            await cluster.processes[name].run(lambda member: member.transfer_master(name))
        if rng.random() < 0.7:
            await cluster.book(rng.choice(self.names))
        async with traffic(cluster, 0.3) if rng.random() < self.busy_share else nullcontext():
            await asyncio.sleep(rng.choices((0, 0.3, 2, 8), (4, 12, 3, 1))[0] * rng.random())
            await self.stop(name)
            await asyncio.sleep(rng.choice((0, 0, 0.3, 2)) * rng.random())
            await self.start(name, version)
            if waits:
                await self.ask(name, lambda member: member.ping_master(SETTLE_SECONDS))  # /readyz

    async def stop(self, name):
        if self.rng.random() < self.kill_share:
            self.cluster.processes[name].crash(power_share=0.1)
        else:
            await self.cluster.stop(name)

    async def start(self, name, version):
        error = await self.cluster.start(name, version)
        expect(error is None, "V6", f"{name} refuses {version.__name__}: {error}")

    async def check_service(self):
        """Check that every member serves reads with all data, and acknowledges a change."""
        cluster = self.cluster
        check_running(cluster)
        await cluster.states()
        for name in self.names:
            before = len(cluster.acknowledged)
            await cluster.book(name)
            expect(len(cluster.acknowledged) > before, "V6", f"{name} accepts no change")
        await cluster.check()
