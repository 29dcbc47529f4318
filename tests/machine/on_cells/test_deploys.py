"""Members with different classes: their arguments, their masters, their checks and erasures."""

import json
import logging

import msgspec
import pytest
from msgspec.structs import replace

from clusterconsensus import (
    ApplyError,
    Committed,
    DivergedError,
    InvalidChangeError,
    OutboxHandler,
    Participant,
    ReplayError,
)
from clusterconsensus.client import Client
from clusterconsensus.machine.cells.deploys import erasure
from clusterconsensus.runtime.execution import eraser
from clusterconsensus.runtime.execution.executor import SUSPECT_FAILURES
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.http import HttpTransport
from clusterconsensus.transport.tcp import TcpTransport
from tests.machine.deploys import (
    LOG_ONLY,
    NEW_FIELD,
    NEW_METHOD,
    NOTE,
    REQUIRED_FIELD,
    content,
    deploy,
    form_cluster,
    reopen,
)
from tests.machine.on_cells.ledger import driver_of
from tests.machine.versions import TRADED, trade, version
from tests.participant.helpers import STEADY, cluster, run
from tests.support.patience import until

TABLE = (
    *("import Machine", "import Machine, Table"),
    *("total: int = 5", "total: int = 5\n    rows: Table[int, Order] = {}"),
    "    def count",
    """    def put(self, key: int, order: Order) -> None:
        self.rows[key] = order

    def raise_price(self, key: int) -> Order:
        self.rows[key].cents += 1
        return self.rows[key]

    def count""",
)
RETIRES_NOTE = (f"    {NOTE}\n", "", "(Machine)", '(Machine, retired=["Order.note"])')
RENAMED_TOTAL = ("total", "balance")
WRAPPING = """    def wrap(self, kind: Kind) -> None:
        self.kind = kind

    @query
    def wrapping(self) -> Kind:
        return self.kind

"""
SHIPPED = """    @outbox("rows")
    def shipped(self, key: int, order: Order, result: None) -> None: ...

"""
OWN_SNAPSHOT = (
    *("(Machine)", "(Machine, atomic_since=None)"),
    "    def count",
    """    def snapshot(self):
        return b"%d" % self.total

    def install(self, snapshot):
        self.total = len(snapshot.read())

    def count""",
)


class JsonCodec:
    encode_change = encode_result = staticmethod(msgspec.json.encode)
    decode_change = decode_result = staticmethod(json.loads)


def fit_of(member):
    return driver_of(member).replica.local.fit


def is_stored(member, text):
    return text.encode() in b"".join(driver_of(member).parts.applier.state.snapshot())


async def pair(members, first, second, **options):
    """Let ``a`` found a cluster, and ``b`` join it."""
    await members.form("a", state=first.Shop(), **options)
    await members.start("b", state=second.Shop(), **options)
    await members["a"].add_participant(members.member("b"))


async def start_plainly(members, name, app, **options):
    """Start a member that serves clients."""
    member = members.member(name)
    members.running[name] = Participant(
        cluster="shop",
        member=member,
        state=app.Shop(),
        directory=members.directory(name),
        transport=HttpTransport(member.address),
        settings=STEADY,
        **options,
    )
    await members[name].start()


async def pair_for_clients(members, first, second):
    """Like ``pair``, and return the members' addresses."""
    await start_plainly(members, "a", first)
    await start_plainly(members, "b", second)
    await members["a"].init_master()
    await members["a"].add_participant(members.member("b"))
    return [members.member(name).address for name in "ab"]


# -- arguments and results


@pytest.mark.essential
@pytest.mark.parametrize("codec", [None, JsonCodec()])
def test_old_master_refuses_an_argument_with_a_field_that_it_lacks(tmp_path, codec):
    old, new = version(), version(*NEW_FIELD)

    async def main():
        async with cluster(tmp_path) as members:
            await pair(members, old, new, codec=codec)
            with pytest.raises(ApplyError, match=r"another version.*no field 'currency'"):
                await members["b"].call(new.Shop.place, new.Order(1, currency="USD"))
            await members["b"].call(new.Shop.place, new.Order(2))
            assert await members["b"].read(lambda shop: shop.orders) == [new.Order(2)]

    run(main())


@pytest.mark.slow
def test_call_of_the_largest_size_keeps_its_signature(tmp_path):
    old, new = version(), version(*NEW_FIELD)
    settings = replace(STEADY, max_change_bytes=4096, max_batch_bytes=4096)

    async def main():
        async with cluster(tmp_path, settings=settings) as members:
            await pair(members, old, new)
            with pytest.raises(ApplyError, match="no field 'currency'"):
                await members["b"].call(new.Shop.place, new.Order(1, "x" * 4040, "USD"))

    run(main())


@pytest.mark.slow
def test_master_refuses_only_the_calls_of_a_batch_that_it_would_misread(tmp_path):
    def kinds(names):
        return "FEE = 1", f"import enum\nFEE = 1\nKind = enum.IntEnum('Kind', {names!r})"

    wraps = ("    def count", "    def wrap(self, kind: Kind) -> None: ...\n\n    def count")
    old = version(*kinds("box bag"), *wraps)
    swapped = ("cents: int, rebate: int", "rebate: int, cents: int")
    new = version(*kinds("bag box"), *wraps, *swapped, *NEW_METHOD, "int = 1", "int = 3")
    batch = [["pay", [3, 10], {}], ["wrap", [1], {}], ["clear", [], {}]]
    batch += [["place", [{"cents": 8}], {}], ["count", [], {}]]

    async def main():
        async with cluster(tmp_path) as members:
            await pair(members, old, new)
            *refused, placed, count = await members["b"].submit_all(batch)
            assert ["another version" in str(each) for each in refused] == [True] * 3
            assert (placed, count) == (None, 3)

    run(main())


@pytest.mark.slow
def test_old_member_omits_a_new_field_from_queries_and_results(tmp_path):
    old, new = version(*TABLE), version(*TABLE, *NEW_FIELD)

    async def main():
        async with cluster(tmp_path) as members:
            await pair(members, old, new)
            await members["a"].transfer_master("b")
            await members["b"].call(new.Shop.put, 1, new.Order(1, currency="USD"))
            assert await members["a"].call(old.Shop.raise_price, 1) == old.Order(2)
            assert await members["a"].read(lambda shop: shop.rows[1]) == old.Order(2)
            assert await members["b"].read(lambda shop: shop.rows[1].currency) == "USD"

    run(main())


@pytest.mark.slow
def test_client_reads_a_new_member_of_an_enum_from_a_member_that_knows_it(tmp_path):
    def with_kinds(names):
        return version(
            *("import Machine", "import Machine, query"),
            *("FEE = 1", f"import enum\nFEE = 1\nKind = enum.StrEnum('Kind', {names!r})"),
            *("total: int = 5", "kind: Kind = Kind.box"),
            *("    def count", WRAPPING + "    def count"),
        )

    old, new = with_kinds("box"), with_kinds("box bag")

    async def main():
        async with cluster(tmp_path) as members:
            addresses = await pair_for_clients(members, old, new)
            await members["a"].transfer_master("b")
            await members["b"].call(new.Shop.wrap, new.Kind.bag)
            with pytest.raises(DivergedError, match="Kind has no member"):
                await members["a"].read(old.Shop.wrapping)
            async with Client(addresses, cluster="shop") as client:
                assert await client.read(new.Shop.wrapping) is new.Kind.bag

    run(main())


@pytest.mark.slow
def test_new_field_from_a_client_is_refused_by_an_old_master_and_kept_by_a_new_one(tmp_path):
    old, new = version(*TABLE), version(*TABLE, *NEW_FIELD)
    order = new.Order(1, currency="USD")

    async def main():
        async with cluster(tmp_path) as members:
            addresses = await pair_for_clients(members, old, new)
            async with Client(addresses[1:], cluster="shop") as client:
                for _ in range(20):  # later calls travel on a line
                    with pytest.raises(InvalidChangeError, match="no field 'currency'"):
                        await client.call(new.Shop.put, 0, order)
            await members["a"].transfer_master("b")
            for key, address in enumerate(addresses):
                async with Client([address], cluster="shop") as client:
                    await client.call(new.Shop.put, key, order)
            assert await members["b"].read(lambda shop: dict(shop.rows)) == {0: order, 1: order}

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dict", "Table"])
def test_old_master_performs_no_item_with_a_field_that_it_lacks(tmp_path, caplog, kind):
    edits = (*TABLE, "Machine, Table", "Machine, Table, outbox", "rows: Table", f"rows: {kind}")
    edits += ("    def count", SHIPPED + "    def count")
    old, new = version(*edits), version(*edits, *NEW_FIELD)
    order = new.Order(1, currency="USD")
    performed = []

    async def perform(key, item):
        performed.append(item)

    async def main():
        async with cluster(tmp_path, "a", state=old.Shop()) as members:

            async def restart(app, handlers):
                await members.stop("a")
                await start_plainly(members, "a", app, outbox_handlers=handlers)

            await restart(new, [])
            await members["a"].call(new.Shop.put, 1, order)
            await restart(old, [OutboxHandler(old.Shop.shipped, perform)])
            await until(lambda: "currency" in caplog.text)
            await restart(new, [OutboxHandler(new.Shop.shipped, perform)])
            await until(lambda: not members["a"].state.rows)
            assert performed == [order]

    run(main())


# -- a class that lacks a part of the layout


@pytest.mark.essential
def test_master_that_lacks_a_field_hands_over_instead_of_refusing_a_call(tmp_path):
    old, new = version(*TABLE), version(*TABLE, *NEW_FIELD)

    async def main():
        async with cluster(tmp_path) as members:
            await pair(members, old, new)
            await members["a"].transfer_master("b")
            await members["b"].call(new.Shop.put, 1, new.Order(1, currency="USD"))
            await members["a"].read(vars)
            local = driver_of(members["a"]).replica.local
            assert 0 < local.deference_seconds < local.settings.election_timeout_seconds / 2
            longest = 2 * local.settings.election_timeout_seconds + local.deference_seconds
            assert local.election_delay() <= longest  # only such members may be left
            await members["b"].transfer_master("a")
            assert (await members["b"].call(new.Shop.raise_price, 1)).currency == "USD"
            assert members["b"].is_master

    run(main())


@pytest.mark.slow
def test_rollback_keeps_a_new_field_and_delays_no_later_election(tmp_path):
    old, new = version(*TABLE), version(*TABLE, *NEW_FIELD)

    async def main():
        async with cluster(tmp_path) as members:
            await form_cluster(members, old)
            await deploy(members, "c", new.Shop())
            await members["a"].transfer_master("c")
            await members["c"].call(new.Shop.put, 1, new.Order(1, currency="USD"))
            await deploy(members, "c", old.Shop())
            for _ in range(SUSPECT_FAILURES):  # the host is not the cause
                with pytest.raises(ApplyError, match="currency"):
                    await members["c"].call(old.Shop.raise_price, 1)
            for member in members.running.values():
                await member.read(vars)
                assert not driver_of(member).replica.local.deference_seconds
            await members["a"].transfer_master("a")
            await deploy(members, "c", new.Shop())
            await until(lambda: members["c"].is_master)
            order = await members["c"].call(new.Shop.raise_price, 1)
            assert order == new.Order(2, currency="USD")

    run(main())


@pytest.mark.slow
def test_edit_without_a_version_changes_only_later_calls(tmp_path):
    old, new = version(), version("FEE = 1", "FEE = 100", "cents - rebate", "cents")
    settings = replace(LOG_ONLY, hand_over_on_close=True)

    async def main():
        async with cluster(tmp_path, settings=settings) as members:
            await form_cluster(members, old)
            for name in "cba":
                await members["a"].submit(["pay", [10, 3], {}])
                await deploy(members, name, new.Shop())
            await members["a"].submit(["pay", [10, 3], {}])
            for member in members.running.values():
                assert await member.read(lambda shop: shop.total) == 5 + 3 * 8 + 110
                assert member.status().divergences == 0

    run(main())


# -- retired data


@pytest.mark.essential
def test_retired_field_is_erased_in_batches_that_are_no_calls(tmp_path, monkeypatch):
    monkeypatch.setattr(erasure, "BATCH_ROWS", 2)
    old, new = version(*TABLE), version(*TABLE, *RETIRES_NOTE)

    async def main():
        async with cluster(tmp_path, "a", state=old.Shop()) as members:
            for key in range(6):
                await members["a"].call(old.Shop.put, key, old.Order(key, "secret"))
            await members.stop("a")
            member = await members.start("a", state=new.Shop())
            events = member.events(commits=True)
            await until(lambda: not is_stored(member, "secret"))
            assert await member.call(new.Shop.raise_price, 5) == new.Order(6)
            async for event in events:
                if isinstance(event, Committed):
                    break
            assert event.results == [msgspec.to_builtins(new.Order(6))]
            assert driver_of(member).parts.applier.method_calls == {"raise_price": 1}

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("transport", [TcpTransport, HttpTransport, GrpcTransport])
def test_data_is_erased_only_once_all_members_retire_it(tmp_path, monkeypatch, transport):
    monkeypatch.setattr(eraser, "POLL_SECONDS", 0.01)
    old, new = version(), version(*RETIRES_NOTE)

    async def main():
        async with cluster(tmp_path) as members:

            async def start(name, app):
                address = members.member(name).address
                await members.start(name, state=app.Shop(), transport=transport(address))

            async def survives_a_request():
                await driver_of(members["b"]).submits.submit([], 0, None)
                return is_stored(members["a"], "secret")

            await start("a", old)
            await members["a"].init_master()
            await members["a"].call(old.Shop.place, old.Order(1, "secret"))
            await members.stop("a")
            await start("a", old)
            for name, app in [("b", new), ("c", old)]:
                await start(name, app)
                await members["a"].add_participant(members.member(name))
            await members.stop("a")
            await start("a", new)
            await members["a"].transfer_master("a")
            assert await survives_a_request()
            await members.stop("c")
            assert await survives_a_request()
            await start("c", new)
            for member in members.running.values():
                await until(lambda member=member: not is_stored(member, "secret"))
                assert await member.read(lambda shop: shop.orders) == [new.Order(1)]

    run(main())


# -- a class that cannot read the data


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edit", "remedy"), [(REQUIRED_FIELD, "constant default"), (RENAMED_TOTAL, "keep both")]
)
def test_refused_start_leaves_the_directory_to_the_previous_class(tmp_path, edit, remedy):
    old = version()

    async def main():
        async with cluster(tmp_path, "a", state=old.Shop()) as members:
            await trade(members["a"], old)
        snapshots = {name: data for name, data in content(tmp_path).items() if "snap" in name}
        with pytest.raises(ReplayError, match=remedy):
            await reopen(tmp_path, version(*edit).Shop())
        assert snapshots.items() <= content(tmp_path).items()
        assert await reopen(tmp_path, version().Shop()) == TRADED

    run(main())


@pytest.mark.essential
def test_member_that_would_misread_later_writes_serves_no_reads(tmp_path):
    old, new = version(), version(*RENAMED_TOTAL)

    async def main():
        async with cluster(tmp_path) as members:
            await pair(members, old, new)
            await members["a"].call(old.Shop.pay, 10, 3)
            await until(lambda: "cannot be installed" in members["b"].status().divergence)
            with pytest.raises(DivergedError, match="renamed to 'balance'"):
                await members["b"].read(lambda shop: shop.balance)

    run(main())


@pytest.mark.slow
def test_class_that_cannot_read_later_writes_leaves_the_calls_to_another_member(tmp_path):
    old, new = version("cents: int\n", "cents: int | None\n"), version()
    settings = replace(STEADY, election_timeout_seconds=1)

    async def main():
        async with cluster(tmp_path, settings=settings) as members:
            await form_cluster(members, old)
            await deploy(members, "c", new.Shop())
            await members["a"].call(old.Shop.place, old.Order(None))
            await members["a"].transfer_master("c")
            assert await members["a"].call(old.Shop.count) == 1
            assert "does not fit its annotation" in members["c"].status().divergence
            assert not members["c"].is_master

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("has_own_data", [False, True])
def test_only_data_of_a_joining_member_causes_a_warning(tmp_path, caplog, has_own_data):
    old, new = version(), version(*TABLE, *NEW_FIELD)
    state = new.Shop()
    state.orders += [new.Order(1)] * has_own_data

    async def main():
        async with cluster(tmp_path, "a", state=old.Shop()) as members:
            await members.start("b", state=state)
            await members["a"].add_participant(members.member("b"))
            await members["b"].read(vars)

    with caplog.at_level(logging.WARNING):
        run(main())
    assert ("replaces this member's own" in caplog.text) == has_own_data


@pytest.mark.slow
@pytest.mark.parametrize("settings", [STEADY, LOG_ONLY], ids=["snapshot", "log"])
@pytest.mark.parametrize("edits", [((), OWN_SNAPSHOT), (OWN_SNAPSHOT, ())], ids=["add", "remove"])
def test_adding_or_removing_an_own_snapshot_refuses_the_start(tmp_path, settings, edits):
    old, new = (version(*each) for each in edits)

    async def main():
        async with cluster(tmp_path, settings=settings) as members:
            await pair(members, old, old)
            await members["a"].call(old.Shop.count)
            await members.stop("a")
            with pytest.raises(ReplayError, match=r"snapshot method.*No data was lost"):
                await members.start("a", state=new.Shop())
            await members.start("a", state=old.Shop())

    run(main())
