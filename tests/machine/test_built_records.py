"""Records that a method builds keep their values when a deploy changes a default (V13)."""

import asyncio
from operator import methodcaller

import pytest

from clusterconsensus import Participant, ReadFailedError, ReplayError
from clusterconsensus.runtime.versions.repair.comparison import StateComparison
from clusterconsensus.runtime.versions.replay import recorder
from tests.machine.declared import treat_as_large
from tests.machine.shops import Shops, order, record, shop

CURRENCY = "currency: str = <'EUR'¦'USD'¦'USD'>"
ORDER = order("dataclass", CURRENCY)
REFUSAL = r"changed orders\[0\]\.currency of Shop.*Shop\.build.*take a snapshot"


@pytest.fixture
def large_state(monkeypatch):
    """Keep the digests of small states from helping."""
    monkeypatch.setattr(recorder, "DIGEST_OBJECTS", 0)
    treat_as_large(monkeypatch, objects=1)


def building(expression="Order(name)", source=ORDER):
    """Return three versions of a shop whose method ``build`` stores an expression."""
    more = f"""
    def build(self, name: str, count: int = 1) -> None:
        for _ in range(count):
            self.orders.append({expression})
"""
    return {number: shop(source, number, more=more) for number in (1, 2, 3)}


async def build(shops, name, count=1):
    await shops.on(name, methodcaller("submit", ["build", ["x", count], {}]))
    await shops.check(name)
    await asyncio.sleep(recorder.MAX_EXCERPT_PAUSE_SECONDS)


PASSING = [
    "Order(name=name, currency='EUR')",
    "Order(**{'name': name, 'currency': 'EUR'})",
    "Order(name=name, currency='EUR') if count else Order(name=name)",
    "Order(name=name) if self.context.version != 1 else Order(name=name, currency='EUR')",
]
NESTED = record("model", "Payer", CURRENCY)
HARMFUL = {
    "stored": ("Order(name)", ORDER, "currency"),
    "temporary": (
        "Order(Fee().currency)",
        record("struct", "Fee", CURRENCY) + order("struct"),
        "name",
    ),
    "from plain data": (
        "Order(name=name, payer={})",
        NESTED + order("model", "payer: Payer"),
        "payer.currency",
    ),
    "through a factory": (
        "Order(name)",
        NESTED + order("dataclass", "payer: Payer = made(Payer)"),
        "payer.currency",
    ),
    "computed": (
        "Order(name)",
        order("struct", "fee: int = made(lambda: setting(<1¦2¦2>))"),
        "fee",
    ),
    "in a computed record": (
        "Order(name)",
        NESTED + order("struct", "payer: Payer = made(lambda: Payer())"),
        "payer.currency",
    ),
    "by a factory's class method": (
        "Order(name)",
        record("struct", "Fee", "n: int", "@classmethod", "def low(cls): return cls(<1¦2¦2>)")
        + order("struct", "fee: Fee = made(lambda: Fee.low())"),
        "fee.n",
    ),
    "in a pydantic dataclass": (
        "Order(name, {})",
        record("validated", "Payer", CURRENCY) + order("validated", "payer: Payer | None = None"),
        "payer.currency",
    ),
    "by a class method": (
        "Order(name, 'CHF').blank()",
        order("dataclass", CURRENCY, "@classmethod", "def blank(cls): return cls('')"),
        "currency",
    ),
    "by an operator": (
        "-Order(name, 'CHF')",
        order("dataclass", CURRENCY, "def __neg__(self): return Order('')"),
        "currency",
    ),
    "by a decoder": (
        "DECODER.validate_python({'name': name})",
        order("model", CURRENCY) + "DECODER = pydantic.TypeAdapter(Order)\n",
        "currency",
    ),
    "by an instance of a model": (
        "Order(name=name, currency='CHF').model_validate({'name': name})",
        order("model", CURRENCY),
        "currency",
    ),
    "by a helper's parameter": (
        "Order(name, unit())",
        order("struct", "currency: str") + "def unit(code=<'EUR'¦'USD'¦'USD'>): return code\n",
        "currency",
    ),
}


@pytest.mark.slow
@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize("edit", HARMFUL)
def test_only_voter_refuses_a_changed_default_until_it_has_a_snapshot(edit):
    async def scenario(shops):
        await build(shops, "a")
        for _ in range(2):
            shops.kill("a")
            with pytest.raises(ReplayError, match=REFUSAL.replace("currency", named)):
                await shops.restart("a", versions[2])
        await shops.restart("a", versions[1])
        await shops.check("a")
        await shops.close("a")
        await shops.restart("a", versions[2])
        await shops.check("a")

    expression, source, named = HARMFUL[edit]
    versions = building(expression, source)
    Shops("a", versions[1]).run(scenario)


@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize("expression", PASSING)
def test_only_voter_accepts_a_method_that_passes_the_old_value(expression):
    async def scenario(shops):
        await build(shops, "a")
        shops.kill("a")
        await shops.restart("a", versions[2])
        await shops.check("a")

    versions = building(expression)
    Shops("a", versions[1]).run(scenario)


@pytest.mark.usefixtures("large_state")
def test_only_voter_accepts_a_nested_default_that_the_method_and_the_factory_pass():
    async def scenario(shops):
        await build(shops, "a")
        shops.kill("a")
        await shops.restart("a", versions[2])
        await shops.check("a")

    factory = "<Payer¦lambda: Payer('USD')¦lambda: Payer('USD')>"
    source = record("dataclass", "Payer", CURRENCY)
    source += order("dataclass", f"payer: Payer = made({factory})")
    passing = "Order(name, Payer('EUR'))"
    versions = building(f"<Order(name)¦{passing}¦{passing}>", source)
    Shops("a", versions[1]).run(scenario)


@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize("default", ["Payer(1)", "made(lambda: Payer(1))"])
@pytest.mark.parametrize("added", ["is_new: bool = False", "def label(self): pass"])
def test_only_voter_accepts_an_addition_to_the_record_of_a_default(default, added):
    async def scenario(shops):
        await build(shops, "a")
        shops.kill("a")
        await shops.restart("a", versions[2])
        await shops.check("a")

    source = record("frozen", "Payer", "id: int = 0", f"<pass¦{added}¦{added}>")
    versions = building(source=source + order("dataclass", f"payer: Payer = {default}"))
    Shops("a", versions[1]).run(scenario)


def test_refusal_of_a_small_state_names_the_field():
    async def scenario(shops):
        await build(shops, "a")
        shops.kill("a")
        with pytest.raises(ReplayError, match=REFUSAL):
            await shops.restart("a", versions[2])

    versions = building()
    Shops("a", versions[1]).run(scenario)


@pytest.mark.slow
def test_three_thousand_orders_keep_their_currency_in_a_deploy_with_kills():
    async def scenario(shops):
        await build(shops, "a", 2900)
        for name in "abc":
            await shops.on(name, Participant.snapshot)
        await build(shops, "a", 100)
        for name in "cba":
            shops.kill(name)
            await shops.restart(name, versions[2])
            await asyncio.sleep(3)
        for name in "abc":
            await shops.check(name)

    versions = building()
    Shops("abc", versions[1]).run(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("large_state")
def test_members_that_are_all_killed_refuse_the_changed_default():
    async def scenario(shops):
        await build(shops, "a")
        await asyncio.sleep(2)
        for process in shops.processes.values():
            process.crash(power_share=0)
        starts = [shops.restart(name, versions[2]) for name in "abc"]
        errors = await asyncio.gather(*starts, return_exceptions=True)
        assert ["orders[0].currency" in str(error) for error in errors] == [True] * 3
        await asyncio.gather(*(shops.restart(name, versions[1]) for name in "abc"))
        await shops.check("b")

    versions = building()
    Shops("abc", versions[1]).run(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize("is_renamed", [False, True])
def test_mark_of_a_changed_default_outlasts_restarts_until_its_version_is_in_force(
    is_renamed, digests
):
    async def scenario(shops):
        for _ in range(3):
            await shops.restart("c", versions[2])
            await asyncio.sleep(3)
        await build(shops, "a")
        await asyncio.sleep(3)
        await shops.check("c")
        assert shops.processes["c"].member.status().divergences == 1
        for name in "ba":
            await shops.close(name)
            await shops.restart(name, versions[2])
        await asyncio.sleep(30)
        digests.clear()
        await shops.restart("c", versions[2])
        await asyncio.sleep(30)
        await shops.check("c")
        assert not digests

    renamed = record("dataclass", "<Old¦New¦New>", "name: str", CURRENCY) + "Order = <Old¦New¦New>"
    versions = building(source=renamed if is_renamed else ORDER)
    Shops("abc", versions[1]).run(scenario)


@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize("first", [1, 2])
def test_backup_with_logged_calls_refuses_another_default(first):
    async def scenario(shops):
        await build(shops, "a")
        await asyncio.sleep(3)
        shops.restore("r", await shops.backup("a"), other)
        with pytest.raises(ReplayError, match=REFUSAL):
            await shops.restart("r", other)
        await shops.restart("r", versions[first])
        await shops.check("r")

    versions = building()
    other = building(source=ORDER.replace("USD", "CHF"))[2]
    Shops("a", versions[first]).run(scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize("name", ["c", "d"], ids=["catches up", "joins"])
def test_reads_of_a_changed_class_wait_for_a_slow_comparison(name, monkeypatch):
    async def scenario(shops):
        await shops.on("a", Participant.snapshot)
        await shops.close("c")
        await build(shops, "a")
        is_slow.set()
        await shops.restart("c", versions[2 if name == "c" else 1])
        if name == "d":
            shops.add_host("d", versions[2])
            await shops.on("d", Participant.start)
            await shops.on("d", methodcaller("join", "a", learner=True))
        with pytest.raises(ReadFailedError):
            await shops.check(name)
        is_slow.clear()
        await shops.check(name)

    is_slow, respond = asyncio.Event(), StateComparison.on_request
    monkeypatch.setattr(
        StateComparison, "on_request", lambda *args: is_slow.is_set() or respond(*args)
    )
    versions = building()
    Shops("abc", versions[1]).run(scenario)
