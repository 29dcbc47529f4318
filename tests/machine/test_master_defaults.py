"""No member applies a call with other defaults than its master (V12)."""

import asyncio
import importlib.util
import sys
import tempfile
from operator import methodcaller
from pathlib import Path

import msgspec
import pytest

from clusterconsensus import DivergedError, ReadFailedError, ReplayError
from clusterconsensus.machine.methods.signatures import with_master_defaults
from clusterconsensus.runtime.versions.replay import recorder, records
from clusterconsensus.runtime.versions.replay.defaults import ClassDefaults
from clusterconsensus.runtime.versions.replay.master_defaults import MasterDefaults, decode_logged
from clusterconsensus.runtime.versions.replay.saver import DefaultsSaver
from tests.machine.declared import treat_as_large
from tests.machine.shops import IMPORTS, SHOP, Shops, edition, order, record, shop

CURRENCY = "currency: str = <'EUR'¦'USD'¦'CHF'>"
ORDER = order("dataclass", CURRENCY)
BRANCH = "Order(name) if self.context.version != 1 else Order(name, 'EUR')"
BUILD = """
    def build(self, name: str) -> None:
        self.orders.append({})
"""
REFUSAL = r"field Order\.currency has changed, and logged calls of 'build'"
HARMFUL = {
    "stored": ORDER,
    "renamed": record("struct", "<A¦B¦B>", "name: str", CURRENCY) + "Order = <A¦B¦B>",
    "nested": record("model", "Payer", CURRENCY) + order("dataclass", "payer: Payer = made(Payer)"),
    "computed": order("struct", "fee: int = made(lambda: setting(<1¦2¦2>))"),
}


@pytest.fixture
def large_state(monkeypatch):
    """Keep the replay check and the comparison of small states from helping."""
    monkeypatch.setattr(recorder, "DIGEST_OBJECTS", 0)
    treat_as_large(monkeypatch, objects=1)


def version(number, source=ORDER, expression="Order(name)", *, is_declared=True):
    return shop(source, number, is_declared=is_declared, more=BUILD.format(expression))


def master_first(shops):
    return sorted("abc", key=lambda name: not shops.processes[name].member.is_master)


def divergences(shops):
    return sum(each.member.status().divergences for each in shops.processes.values())


async def deploy(shops, names, kind):
    for name in names:
        await shops.close(name)
        await shops.restart(name, kind)
        await asyncio.sleep(3)


async def build(shops, name):
    await shops.on(name, methodcaller("submit", ["build", ["x"], {}]))


async def check_all(shops):
    await asyncio.gather(*map(shops.check, "abc"))


@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize("numbers", [(1, 2), (2, 1)], ids=["old master", "new master"])
@pytest.mark.parametrize("edit", HARMFUL)
def test_follower_with_another_default_shows_only_the_value_of_the_master(edit, numbers):
    async def scenario(shops):
        names = master_first(shops)
        await deploy(shops, names[2], version(numbers[1], HARMFUL[edit], is_declared=False))
        for name in names:
            await build(shops, name)
            await check_all(shops)

    Shops("abc", version(numbers[0], HARMFUL[edit], is_declared=False)).run(scenario)


@pytest.mark.usefixtures("large_state")
def test_old_follower_shows_only_the_value_of_a_master_with_a_newer_version():
    async def scenario(shops):
        _, successor, _ = master_first(shops)
        await deploy(shops, successor, version(2))
        await shops.on(successor, methodcaller("transfer_master", successor))
        await build(shops, successor)
        await check_all(shops)
        assert shops.shown[".0.currency"] == "'USD'"

    Shops("abc", version(1)).run(scenario)


@pytest.mark.usefixtures("large_state")
def test_follower_that_omits_a_field_is_checked_against_a_master_that_has_a_branch():
    async def scenario(shops):
        master, follower, _ = master_first(shops)
        await deploy(shops, follower, version(3))
        await build(shops, master)
        await check_all(shops)

    Shops("abc", version(2, expression=BRANCH)).run(scenario)


@pytest.mark.usefixtures("large_state")
def test_deploy_ends_with_a_clean_stop_of_the_old_master():
    async def scenario(shops):
        master, *followers = master_first(shops)
        await deploy(shops, followers, version(2))
        await build(shops, master)
        await shops.check(master)
        await shops.close(master)
        await build(shops, followers[0])
        await shops.restart(master, version(2))
        await check_all(shops)
        assert [shops.shown[f".{n}.currency"] for n in (0, 1)] == ["'EUR'", "'USD'"]

    Shops("abc", version(1)).run(scenario)


@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize("returns", ["master", "follower"])
def test_cluster_waits_for_the_class_of_a_killed_master(returns):
    async def scenario(shops):
        master, *followers = master_first(shops)
        await deploy(shops, followers, version(2))
        await build(shops, master)
        await shops.check(master)
        shops.processes[master].crash()
        await asyncio.sleep(10)
        await shops.restart(followers[0], version(2))
        for name in followers:
            with pytest.raises((ReadFailedError, DivergedError)):
                await shops.check(name)
        with pytest.raises(ReplayError, match=REFUSAL):
            await shops.restart(master, version(2))
        await shops.restart(master if returns == "master" else followers[1], version(1))
        await asyncio.sleep(10)
        for name in followers:
            await shops.check(name)

    Shops("abc", version(1)).run(scenario)


@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize(
    ("source", "expression"),
    [
        (ORDER, f"<Order(name)¦{BRANCH}¦>"),
        (ORDER, "Order(name, 'EUR')"),
        (order("dataclass", "currency: str = 'EUR'"), "Order(<name¦name + ''¦>)"),
        (order("dataclass", "<pass¦currency: str = 'EUR'¦>"), "Order(name)"),
    ],
    ids=["branch", "passed", "same default", "added field"],
)
def test_healthy_deploy_quarantines_no_member(source, expression):
    async def scenario(shops):
        for name in "abc":
            await deploy(shops, name, version(2, source, expression))
            for caller in "abc":
                await build(shops, caller)
            await check_all(shops)
            assert not divergences(shops)

    Shops("abc", version(1, source, expression)).run(scenario)


@pytest.mark.usefixtures("large_state")
def test_healthy_deploy_is_rolled_back_with_kills_and_without_a_repair():
    async def scenario(shops):
        master, successor, _ = master_first(shops)
        await deploy(shops, successor, version(2, expression=BRANCH))
        await build(shops, master)
        await shops.on(successor, methodcaller("transfer_master", successor))
        await build(shops, master)
        await check_all(shops)
        await shops.restart(successor, version(1))
        await asyncio.sleep(5)
        await check_all(shops)
        assert not divergences(shops)

    Shops("abc", version(1)).run(scenario)


def test_call_that_a_checkpoint_has_confirmed_is_accepted_at_each_later_start(monkeypatch):
    async def scenario(shops):
        await build(shops, "a")
        await asyncio.sleep(2)
        for process in shops.processes.values():
            process.crash(power_share=0)
        for _ in range(2):
            await asyncio.gather(*(shops.restart(name, new) for name in "abc"))
            await check_all(shops)
            assert not divergences(shops)
            for name, process in shops.processes.items():
                process.crash(power_share=0)
                shops.disks[name].remove(f"/data/{records.CHECKPOINTS}")

    monkeypatch.setattr(DefaultsSaver, "start", lambda _: None)
    expression = "Order(**{'name': name, 'currency': 'EUR'})"
    new = version(2, expression=expression)
    Shops("abc", version(1, expression=expression)).run(scenario)


def checker(number, declared, expression):
    machine = version(number, expression=expression)()
    return MasterDefaults(ClassDefaults(machine), declared, ["build"])


@pytest.mark.parametrize("expression", ["Order(**{'name': name})", "type(self.orders[0])(name)"])
def test_indirect_use_counts_only_between_different_versions(expression):
    item = checker(1, 1, expression).describe(["build"])
    checker(2, 1, expression).check("build", item)
    with pytest.raises(ReplayError, match=REFUSAL):
        checker(2, 2, expression).check("build", item)


def test_checksums_of_another_python_version_are_ignored():
    follower, item = checker(2, 2, "Order(name)"), checker(1, 1, "Order(name)").describe(["build"])
    with pytest.raises(ReplayError, match=REFUSAL):
        follower.check("build", item)
    follower.check("build", msgspec.msgpack.encode(msgspec.msgpack.decode(item) | {"python": 1}))


@pytest.mark.parametrize("item", [b"", b"\xc1", b"\x01", b"\x81\xa5table\x81\xa1\xff\x80"])
def test_invalid_item_names_no_default(item):
    assert decode_logged(item).table == {}


def test_default_of_each_process_does_not_quarantine_a_method_that_passes_it():
    async def scenario(shops):
        for name in "abc":
            await deploy(shops, name, version(1, source.replace("HOST", name), expression))
            await build(shops, name)
        await check_all(shops)
        assert not divergences(shops)

    source = order("dataclass", "host: str = 'HOST'")
    expression = "Order(**{'name': name, 'host': ''})"
    Shops("abc", version(1, source, expression)).run(scenario)


def test_master_logs_defaults_only_for_methods_that_reach_one():
    defaults = MasterDefaults(ClassDefaults(version(1)()), 2, ["build", "place"])
    signatures = msgspec.msgpack.encode({"place": b"signature"})
    assert with_master_defaults(signatures, defaults.describe) == signatures
    assert b"currency" in with_master_defaults(b"", defaults.describe)  # as with a custom codec


SETTINGS = """
import os
class Settings:
    def __init__(self):
        self.host, self.currency = os.environ["SHOP_HOST"], <'EUR'¦'USD'>
settings = Settings()
HOST = settings.host
CURRENCY = <'EUR'¦'USD'>
"""
PER_HOST = {
    "settings object": (
        order("dataclass", "currency: str = made(lambda: settings.currency)"),
        "Order(name)",
    ),
    "helper parameter": (
        order("dataclass") + "def traced(value, *, host=HOST):\n    return value\n",
        "traced(Order(name))",
    ),
    "never stored": (
        order("struct") + record("model", "Event", "name: str", "host: str = shop_settings.HOST"),
        "Order(Event(name=name).name)",
    ),
    "overwritten": (
        record("dataclass", "Base", "name: str", "host: str = HOST")
        + "@dataclass\nclass Order(Base):\n    pass\n",
        "dataclasses.replace(Order(name), host='')",
    ),
}


@pytest.fixture
def installed(tmp_path, monkeypatch):
    """Return a function that imports a shop from files, as the process of some host would."""

    def install(host, source, expression, *, number=1, declared=1):
        monkeypatch.setenv("SHOP_HOST", host)
        source = f"import shop_settings\nfrom shop_settings import *\n{source}"
        source += SHOP.format(version=declared) + BUILD.format(expression)
        folder = Path(tempfile.mkdtemp(dir=tmp_path))
        for name, text in {"shop_settings": SETTINGS, "installed_shop": IMPORTS + source}.items():
            path = folder / f"{name}.py"
            path.write_text(edition(text, number), encoding="utf-8")
            spec = importlib.util.spec_from_file_location(name, path)
            monkeypatch.setitem(sys.modules, name, module := importlib.util.module_from_spec(spec))
            spec.loader.exec_module(module)
        return module.Shop

    return install


@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize("case", PER_HOST)
def test_default_that_differs_only_by_host_quarantines_no_member(installed, case):
    async def scenario(shops):
        for declared in (1, 2):
            for name in "abc":
                await deploy(shops, name, installed(name, *PER_HOST[case], declared=declared))
                if declared == 2 or name == "c":  # the first round gives each host its process
                    await build(shops, name)
                    await check_all(shops)
                    assert not divergences(shops)

    Shops("abc", installed("a", *PER_HOST[case])).run(scenario)


@pytest.mark.parametrize(
    "source",
    [
        ORDER,
        "OWN = <'EUR'¦'USD'>\n" + order("struct", "currency: str = OWN"),
        order("dataclass", "OWN = <'EUR'¦'USD'>", "currency: str = OWN"),
        order("dataclass", "currency: str = CURRENCY"),
        "from shop_settings import CURRENCY as OWN\n" + order("dataclass", "currency: str = OWN"),
        order("dataclass", "currency: str = shop_settings.CURRENCY"),
        PER_HOST["settings object"][0],
    ],
    ids=["literal", "constant", "class constant", "star", "alias", "module", "settings object"],
)
def test_edit_of_the_source_behind_a_default_counts(installed, source):
    master, follower = (
        MasterDefaults(
            ClassDefaults(installed("a", source, "Order(name)", number=n)()), 1, ["build"]
        )
        for n in (1, 2)
    )
    with pytest.raises(ReplayError, match=REFUSAL):
        follower.check("build", master.describe(["build"]))


@pytest.mark.parametrize("is_direct", [False, True], ids=["reflection", "direct calls"])
def test_item_of_a_class_with_many_records_is_bounded(is_direct):
    names = [f"Part{number}" for number in range(120)]
    source = "".join(record("struct", name, "colour: str = 'red'") for name in names)
    source += order("dataclass", CURRENCY)
    source += record("struct", "Kit", *(f"{name.lower()}: {name}" for name in names))
    used = ", ".join(f"{name}()" for name in names) if is_direct else "type(self)"
    more = f"{BUILD.format(f'[{used}] and Order(name)')}    kits: list[Kit] = []\n"
    master, follower = (
        MasterDefaults(ClassDefaults(shop(source, n, more=more)()), n, ["build"]) for n in (1, 2)
    )
    item = master.describe(["build"])
    assert len(item) <= 2048
    if not is_direct:
        with pytest.raises(ReplayError, match=REFUSAL):
            follower.check("build", item)


def accepts(check, *arguments):
    try:
        check("build", *arguments)
    except ReplayError:
        return False
    return True


@pytest.mark.parametrize(("master_version", "is_accepted"), [(1, False), (2, True), (3, True)])
def test_default_that_the_master_passes_counts_only_if_the_master_is_older(
    master_version, is_accepted
):
    item = checker(1, master_version, "Order(name, 'EUR')").describe(["build"])
    assert accepts(checker(2, 2, "Order(name)").check, item) == is_accepted


@pytest.mark.parametrize(("master_version", "is_accepted"), [(1, False), (2, False), (3, True)])
def test_replay_ignores_a_default_that_the_master_passed_only_in_a_rollback(
    master_version, is_accepted
):
    item = checker(1, master_version, "Order(name, 'EUR')").describe(["build"])
    member = checker(2, 2, "Order(name)")
    assert accepts(member.check_replayed, item, {("Order", "currency")}) == is_accepted


def test_replay_checks_the_defaults_of_the_master_although_none_has_changed_here():
    member = checker(2, 2, "Order(name)")
    assert accepts(member.check_replayed, member.describe(["build"]), set())
    other_item = checker(1, 1, "Order(name)").describe(["build"])
    assert not accepts(member.check_replayed, other_item, set())
