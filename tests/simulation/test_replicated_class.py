"""The simulator runs a ``Machine`` as members do, and performs its outboxes with given handlers."""

import asyncio
import sys
from collections import Counter

import msgspec
import pytest

from clusterconsensus import Machine, OutboxHandler, Refusal, Settings, Table, outbox, query
from clusterconsensus.errors import InvalidChangeError
from clusterconsensus.machine.atomic.observers import observers_by_machine_id
from clusterconsensus.machine.readings.earlier_state import EarlierState
from clusterconsensus.runtime.versions.repair import digester
from clusterconsensus.simulation import Cluster, OwnWorkload, World, draw, machine, run
from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tests.machine.readings.random_readings import finish


class Shop(Machine, atomic_since=1):
    orders: int = 0
    unpaid: Table[int, int] = {}  # noqa: RUF012
    receipts: Table[int, str] = {}  # noqa: RUF012

    def order(self, cents: int) -> int:
        self.orders += 1
        self.unpaid[self.orders] = cents
        if cents > 90:
            raise Refusal("too expensive")
        return self.orders

    @outbox("unpaid")
    def charged(self, key: int, cents: int, receipt: str) -> None:
        self.receipts[key] = receipt

    @query
    def paid(self) -> int:
        return len(self.receipts)


def any_order(rng):
    return ["order", [rng.randrange(100)], {}]


HANDLERS = [OutboxHandler(Shop.charged, lambda key, cents: f"receipt {key}")]


def short(seed):
    return msgspec.structs.replace(draw(seed), seconds=2.0, clients=1)


def scenario(main, **options):
    cluster = Cluster(World(seed=1), Shop, Settings(segment_bytes=65536), **options)

    async def founded():
        await cluster.found("abc")
        return await main(cluster, cluster.machines["b"])

    return cluster.run(founded())


def test_member_owns_the_class_and_offers_its_calls_and_queries():
    async def main(cluster, b):
        assert type(b.participant.state) is Shop
        assert await b.ask(lambda member: member.call(Shop.order, 5)) == 1
        assert await b.ask(lambda member: member.read(Shop.paid)) == 0
        assert await b.ask(lambda member: member.read(lambda shop: shop.state.orders)) == 1
        with pytest.raises(InvalidChangeError):
            await b.ask(lambda member: member.read(lambda shop: shop.state.order(1)))

    scenario(main)


def test_item_is_repeated_if_its_master_dies_before_the_result():
    attempts = Counter()

    async def main(cluster, b):
        await b.ask(lambda member: member.call(Shop.order, 5))
        while not attempts:  # noqa: ASYNC110 - on virtual time
            await asyncio.sleep(0.0001)
        [master] = cluster.masters
        master.kill()
        other = cluster.up[0]
        assert await cluster.until(lambda: other.witness.state.receipts, seconds=30)
        return dict(other.witness.state.receipts)

    async def charge(key, cents):
        attempts[key] += 1
        return f"attempt {attempts[key]}"

    handlers = [OutboxHandler(Shop.charged, charge)]
    assert scenario(main, outbox_handlers=handlers) == {1: "attempt 2"}


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(1, marks=pytest.mark.essential),
        *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 10)),
    ],
)
def test_run_with_a_handler_settles_every_item_and_repeats_its_trace(seed):
    def make():
        shops.append(Shop())
        return shops[-1]

    shops = []
    results = [
        run(short(seed), workload=OwnWorkload(make, any_order, outbox_handlers=HANDLERS))
        for _ in range(2)
    ]
    assert [each.violation for each in results] == [None, None]
    assert results[0].trace == results[1].trace
    assert observers_by_machine_id.keys().isdisjoint(map(id, shops))
    newest = max(shops, key=lambda shop: len(shop.receipts))
    assert newest.orders
    assert dict(newest.receipts) == {key: f"receipt {key}" for key in range(1, newest.orders + 1)}


class Tills(Machine):
    sales: Table[int, list[int]] = {}  # noqa: RUF012

    def sell(self, till: int) -> None:
        self.sales.setdefault(till, []).append(till)


def busy_tills(seed):
    plan = draw(seed, faults=())
    settings = msgspec.structs.replace(  # the states are compared every five election timeouts
        plan.settings, snapshot_entries=10, heartbeat_seconds=0.04, election_timeout_seconds=0.2
    )
    plan = msgspec.structs.replace(
        plan, members=3, seconds=4.0, clients=2, pause_seconds=0.05, settings=settings
    )
    return run(plan, workload=OwnWorkload(Tills, lambda rng: ["sell", [rng.randrange(3)], {}]))


@pytest.mark.slow
def test_calls_run_during_snapshots_and_comparisons_of_a_small_state(monkeypatch):
    def read(self, steps, original=EarlierState.read):
        result = yield from original(self, steps)
        interleaved[type(result)] += self._has_had_calls
        return result

    interleaved = Counter()
    monkeypatch.setattr(EarlierState, "read", read)
    results = [busy_tills(1) for _ in range(2)]
    assert [each.violation for each in results] == [None, None]
    assert results[0].trace == results[1].trace
    assert interleaved[list], "snapshots"
    assert interleaved[dict], "digests"


@pytest.mark.slow
def test_snapshot_that_includes_later_calls_is_a_violation(monkeypatch):
    monkeypatch.setattr(EarlierState, "on_value", lambda *_: None)
    monkeypatch.setattr(digester, "read_beside_calls", digests_at_once)
    assert busy_tills(1).violation.rule == "I-14"


def digests_at_once(_, reader, __):
    result = finish(reader(None))
    yield
    return result


@pytest.mark.slow
def test_digest_that_includes_later_calls_is_a_violation(monkeypatch):
    def digests_of_live_state(_, reader, __):
        yield
        return (yield from reader(None))

    monkeypatch.setattr(digester, "read_beside_calls", digests_of_live_state)
    assert any(busy_tills(seed).violation for seed in range(2, 10))


@pytest.mark.slow
def test_wrong_snapshot_of_a_class_is_a_violation():
    class Forgetful(Machine, atomic_since=None):
        total: int = 0

        def add(self, count: int) -> None:
            self.total += count

        def snapshot(self):
            return b"%d" % (self.total // 2)

        def install(self, snapshot):
            self.total = int(snapshot.read())

    workload = OwnWorkload(Forgetful, lambda rng: ["add", [3], {}])
    assert run(draw(1), workload=workload).violation.rule in ("I-13", "I-14")


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--outbox-handlers", f"{__name__}:HANDLERS"]])
def test_command_says_once_that_an_outbox_without_a_handler_is_not_tested(options):
    command = [sys.executable, "-m", "clusterconsensus", "simulate", "--seed=1", "--seconds=1"]
    command += ["--state", f"{__name__}:Shop", "--workload", f"{__name__}:any_order", *options]
    done = run_process(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr.count("the outbox Shop.unpaid is not tested") == (not options)


@pytest.mark.essential
def test_dropped_digest_does_not_answer_the_next_comparison(monkeypatch):
    digesters = {}
    initialize = digester.Digester.__init__

    def record(self, host):
        initialize(self, host)
        digesters[host.parts.applier.state] = self

    monkeypatch.setattr(digester.Digester, "__init__", record)
    monkeypatch.setattr(machine, "reading_pauses", lambda rng: [0.0] * 200 + [1.0])

    async def main(cluster, b):
        async def compare_twice(member):
            await member.call(Shop.order, 5)
            own, summaries = digesters[member.state], []
            own.request(member.status().applied_sequence, summaries.append, with_digests=True)
            own.advance()
            await asyncio.sleep(0.001)  # its steps have finished, and it is in its last pause
            assert own.is_busy
            own.request(10**6, summaries.append, with_digests=True)
            await asyncio.sleep(0.001)
            return summaries

        return await b.ask(compare_twice)

    assert scenario(main) == []
