"""The snapshot that saves added values, and how it reaches new members and backups (V12)."""

import asyncio
from itertools import pairwise
from operator import methodcaller

import pytest

from clusterconsensus import Participant, ReplayError
from clusterconsensus.runtime.snapshots.snapshotter import Snapshotter
from clusterconsensus.runtime.versions.repair.comparison import StateComparison
from clusterconsensus.runtime.versions.replay import recorder
from clusterconsensus.runtime.versions.replay.saver import DefaultsSaver
from tests.machine.declared import treat_as_large
from tests.machine.shops import Shops, order, record, shop

CURRENCY = "<pass¦currency: str = 'EUR'¦currency: str = 'USD'>"
ORDER = order("dataclass", CURRENCY)
VAT = "    <pass¦vat: int = 19¦vat: int = 21>"


@pytest.fixture(autouse=True)
def large_state(monkeypatch):
    """Keep the replay check and the comparison of small states from helping."""
    monkeypatch.setattr(recorder, "DIGEST_OBJECTS", 0)
    treat_as_large(monkeypatch, objects=1)


@pytest.fixture
def captures(monkeypatch):
    """The time of each snapshot that any member takes."""
    found, capture = [], Snapshotter._capture

    def counted(self, waiting):
        found.append(asyncio.get_running_loop().world.now)
        return capture(self, waiting)

    monkeypatch.setattr(Snapshotter, "_capture", counted)
    return found


async def deploy(shops, names, version):
    """Kill members in turn, with a call of an older member before each start."""
    for name in names:
        await shops.place(names[-1])
        await shops.restart(name, version)
        await shops.check(name)


@pytest.mark.slow
@pytest.mark.parametrize("names", ["a", "abc"])
@pytest.mark.parametrize("is_declared", [True, False])
def test_deploy_that_changes_no_declaration_takes_no_snapshot(names, is_declared, captures):
    async def scenario(shops):
        for number in (1, 2, 3):
            await deploy(shops, names, shop(source, number, is_declared=is_declared, more=more))
            await asyncio.sleep(30)
        assert not captures

    source = record("model", "Payer", "id: int = 0", "def label(self): return <1¦2¦3>")
    source += order("dataclass", "payer: Payer = made(Payer)", "id: UUID = made(uuid4)")
    more = """
    def count(self, start: int = 0) -> int:
        return start + len(self.orders) + <0¦0 * 2¦0 * start>
"""
    Shops(names, shop(source, 1, more=more)).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_declared", [True, False])
def test_added_field_is_saved_in_turns_and_then_no_more(is_declared, captures):
    async def scenario(shops):
        await shops.place("a")
        version = shop(ORDER, 2, is_declared=is_declared)
        for process in shops.processes.values():
            process.crash()
        await asyncio.gather(*(shops.restart(name, version) for name in "abc"))
        await asyncio.sleep(30)
        await shops.place("a")
        await asyncio.sleep(30)
        assert len(captures) == 3
        heartbeat = shops.processes["a"].member.settings.heartbeat_seconds
        assert min(after - before for before, after in pairwise(captures)) >= heartbeat

    Shops("abc", shop(ORDER, 1)).run(scenario)


@pytest.mark.slow
def test_calls_of_older_members_are_saved_when_the_version_comes_into_force(captures):
    async def scenario(shops):
        await deploy(shops, "c", shop(ORDER, 2))
        for _ in range(10):
            await asyncio.sleep(3)
            await shops.place("a")
        assert len(captures) == 1
        await deploy(shops, "ba", shop(ORDER, 2))
        await asyncio.sleep(5)
        shops.restore("r", await shops.backup("c"), shop(ORDER, 3))
        await shops.on("r", Participant.start)
        await shops.check("r")

    Shops("abc", shop(ORDER, 1)).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_saved", [True, False], ids=["saved", "before the snapshot"])
def test_new_hosts_keep_the_values_of_a_renamed_record_and_an_attribute(is_saved, monkeypatch):
    async def scenario(shops):
        await shops.place("a")
        for name in "abc":
            await shops.on(name, Participant.snapshot)
        if not is_saved:
            monkeypatch.setattr(DefaultsSaver, "start", lambda _: None)
        await deploy(shops, "abc", shop(source, 2, more=VAT))
        await asyncio.sleep(3)
        for old, new in ("ad", "be", "cf"):
            shops.add_host(new, shop(source, 3, more=VAT))
            await shops.on(new, Participant.start)
            await shops.on(new, methodcaller("join", old))
            await shops.check(new)
            await shops.on(new, methodcaller("remove_participant", old))
            await shops.close(old)
        for name in "def":
            await shops.check(name)
            assert await shops.on(name, methodcaller("read", lambda state: state.vat)) == 19

    source = record("dataclass", "<Old¦Old¦New>", "name: str", CURRENCY) + "Order = <Old¦Old¦New>"
    Shops("abc", shop(source, 1, more=VAT)).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_fresh", [False, True], ids=["directory", "listener"])
def test_backup_keeps_its_values_in_the_next_class_without_a_warning(is_fresh, caplog):
    async def scenario(shops):
        await shops.place("a")
        await shops.close("a")
        await shops.restart("a", shop(ORDER, 2))
        await shops.place("a")
        await shops.check("a")
        await asyncio.sleep(3)
        shops.restore("r", await shops.backup("a", is_fresh=is_fresh), shop(ORDER, 3))
        await shops.on("r", Participant.start)
        await shops.check("r")
        assert "older than" not in caplog.text

    Shops("a", shop(ORDER, 1)).run(scenario)


@pytest.mark.parametrize("is_fresh", [False, True], ids=["directory", "listener"])
def test_backup_that_is_older_than_fields_warns_once_with_their_values(is_fresh, caplog):
    async def scenario(shops):
        await shops.place("a")
        await asyncio.sleep(3)
        shops.restore("r", await shops.backup("a", is_fresh=is_fresh), shop(ORDER, 1))
        for _ in range(2):
            await shops.restart("r", shop(ORDER, 3, more=VAT))
        (warning,) = (text for text in caplog.messages if "older than" in text)
        assert "Shop.vat = 21, Order.currency = 'USD'." in warning

    Shops("a", shop(ORDER, 1)).run(scenario)


@pytest.mark.slow
def test_calls_of_older_members_in_an_undeclared_deploy_are_saved_at_a_limited_rate(captures):
    async def scenario(shops):
        await deploy(shops, "c", shop(ORDER, 2, is_declared=False))
        for _ in range(12):
            await shops.place("a")
            await asyncio.sleep(1)
        await asyncio.sleep(10)
        timeout = shops.processes["c"].member.settings.election_timeout_seconds
        assert min(after - before for before, after in pairwise(captures)) >= 5 * timeout
        shops.restore("r", await shops.backup("c"), shop(ORDER, 3))
        await shops.check("c")
        await shops.on("r", Participant.start)
        await shops.check("r")

    Shops("abc", shop(ORDER, 1)).run(scenario)


@pytest.mark.slow
def test_copy_with_a_changed_default_is_saved_only_after_its_comparison(captures, monkeypatch):
    async def scenario(shops):
        is_slow.set()
        await shops.restart("c", shop(ORDER, 3))
        await shops.place("a")
        await asyncio.sleep(10)
        assert not captures
        is_slow.clear()
        await asyncio.sleep(10)
        assert len(captures) == 1

    is_slow, respond = asyncio.Event(), StateComparison.on_request
    monkeypatch.setattr(
        StateComparison, "on_request", lambda *args: is_slow.is_set() or respond(*args)
    )
    Shops("abc", shop(ORDER, 2)).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dataclass", "struct", "model"])
def test_rollback_loads_saved_defaults_that_their_annotation_converts(kind):
    async def scenario(shops):
        for number in (2, 2, 1):
            await shops.restart("a", shop(source, number, is_declared=False))
            await shops.on("a", methodcaller("submit", ["place", [[sent[number]]], {}]))
            await shops.close("a")

    sent = {1: {"name": "x"}, 2: {"name": "x", "weight": 0, "rebate": 0}}
    source = order(kind, "<pass¦weight: float = 0>", "<pass¦rebate: Decimal = 0>")
    Shops("a", shop(source, 1)).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dataclass", "struct", "model"])
@pytest.mark.parametrize(
    "field", ["fee: Decimal = made(lambda: Decimal(3))", "payer: Payer = made(lambda: Payer(7))"]
)
def test_rollback_after_a_kill_drops_an_added_computed_default(kind, field):
    async def scenario(shops):
        await shops.place("a")
        for number in (2, 2, 1):
            await shops.restart("a", shop(source, number, is_declared=False))
            await shops.check("a")

    source = record("dataclass", "Payer", "id: int = 0") + order(kind, f"<pass¦{field}>")
    Shops("a", shop(source, 1)).run(scenario)


@pytest.mark.slow
def test_majority_with_an_added_computed_default_is_rolled_back_with_kills():
    async def scenario(shops):
        await shops.place("a")
        for number in (2, 1):
            for name in "ab":
                await shops.restart(name, shop(source, number))
                await asyncio.sleep(5)
            await shops.on("b", methodcaller("transfer_master", "b"))
        for name in "abc":
            await shops.check(name)

    source = order("dataclass", "<pass¦fee: int = made(lambda: setting(3))>")
    Shops("abc", shop(source, 1)).run(scenario)


@pytest.mark.parametrize(
    ("field", "sent"),
    [("fee: int = made(lambda: setting(3))", {"fee": 4}), ("id: UUID = made(uuid4)", None)],
    ids=["passed", "varying"],
)
def test_rollback_refuses_another_value_than_the_computed_default(field, sent):
    async def scenario(shops):
        await shops.place("a")
        await shops.restart("a", shop(source, 2, is_declared=False))
        if sent:
            await shops.place("a", **sent)
        await shops.close("a")
        with pytest.raises(ReplayError, match="its value would be lost"):
            await shops.restart("a", shop(source, 1))

    source = order("dataclass", f"<pass¦{field}>")
    Shops("a", shop(source, 1)).run(scenario)
