"""Changed argument types, result fields and constants, at a restart and during a deploy."""

import asyncio
import io
import sys
from asyncio import run

import pytest
from msgspec.structs import replace

from clusterconsensus import ApplyError, InvalidChangeError, Participant
from clusterconsensus.runtime.versions.replay.fingerprint import fingerprint
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.http import HttpTransport
from clusterconsensus.transport.tcp import TcpTransport
from tests.machine.deploys import LOG_ONLY, NEW_FIELD, NEW_METHOD, deploy, form_cluster, reopen
from tests.machine.versions import TRADED, summary, trade, version
from tests.participant.helpers import STEADY, cluster
from tests.support.patience import PATIENCE

IMPORTS = (
    "from dataclasses",
    "import collections, datetime, decimal, enum, functools, msgspec, pydantic, re, typing, uuid\n"
    "from dataclasses",
)
RETURNS_ORDERS = (
    "copies: int = 1) -> None:",
    "copies: int = 1) -> dict[str, list[Order]]:",
    "* copies",
    "* copies\n        return {'all': self.orders}",
)


@pytest.mark.slow
@pytest.mark.parametrize("transport", [TcpTransport, HttpTransport, GrpcTransport])
def test_changed_argument_type_does_not_stop_the_majority(tmp_path, transport):
    old, new = version(), version("rebate: int", "rebate: int | None")

    async def main():
        async with cluster(tmp_path) as members:
            for name, app in zip("abc", (new, old, old), strict=True):
                address = members.member(name).address
                await members.start(name, state=app.Shop(), transport=transport(address))
            await members["a"].init_master()
            for name in "bc":
                await members["a"].add_participant(members.member(name))
            await trade(members["a"], new)
            with pytest.raises(ApplyError, match=r"another version.*Expected `int`, got `null`"):
                await members["a"].call(new.Shop.pay, 1, None)
            for name in "abc":
                assert await members[name].read(summary) == TRADED

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("master", "ac")
def test_looser_constraint_of_one_member_does_not_stop_the_others(tmp_path, master):
    edits = (*IMPORTS, "@dataclass\nclass Order", "class Order(pydantic.BaseModel)", "cents: int\n")
    old, new = (version(*edits, f"cents: int = pydantic.Field(le={limit})\n") for limit in (9, 99))

    async def main():
        async with cluster(tmp_path) as members:
            await form_cluster(members, old)
            await deploy(members, "c", new.Shop())
            await members["a"].transfer_master(master)
            calls = [
                members["c"].call(new.Shop.place, new.Order(cents=n % 20), timeout=4 * PATIENCE)
                for n in range(1000)
            ]
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert [type(each) is ApplyError for each in results] == [
                n % 20 > 9 for n in range(1000)
            ]
            for name in "abc":
                assert await members[name].read(lambda shop: len(shop.orders)) == 500
                assert members[name].status().divergences == 0

    run(main())


@pytest.mark.essential
def test_master_rejects_only_the_call_of_a_batch_that_its_class_would_misread(tmp_path):
    """Only the signature of ``pay`` shows the difference, and only the master objects."""
    old, new = version(), version("cents: int, rebate: int", "rebate: int, cents: int")
    batch = [["place", [{"cents": 8}], {}], ["pay", [3, 10], {}], ["count", [], {}]]

    async def main():
        async with cluster(tmp_path, "a", state=old.Shop()) as members:
            await members.start("b", state=new.Shop())
            await members["a"].add_participant(members.member("b"))
            placed, paid, count = await members["b"].submit_all(batch)
            assert (placed, type(paid), count) == (None, ApplyError, 1)
            assert "'a' runs another version" in str(paid)
            for name in "ab":
                assert await members[name].read(summary) == ([(8, "none")], 5)

    run(main())


@pytest.mark.slow
def test_rejections_that_exceed_the_size_of_an_entry_omit_their_reasons(tmp_path):
    new, settings = (
        version(*NEW_METHOD),
        replace(STEADY, max_change_bytes=4096, max_batch_bytes=4096),
    )

    async def main():
        async with cluster(tmp_path, settings=settings) as members:
            await form_cluster(members, version())
            await deploy(members, "c", new.Shop())
            *failed, count = await members["c"].submit_all(
                [["clear", [], {}]] * 200 + [["count", [], {}]]
            )
            assert (set(map(type, failed)), count) == ({ApplyError}, 0)

    run(main())


@pytest.mark.slow
def test_absent_member_does_not_count_as_accepting_a_call(tmp_path):
    old, new = version(), version(*NEW_METHOD)

    async def main():
        async with cluster(tmp_path) as members:
            await form_cluster(members, old)
            await trade(members["a"], old)
            for name in "cba":
                await members.stop(name)
            await members.start("a", state=new.Shop())
            await (await members.start("b", state=old.Shop())).read(vars)
            with pytest.raises(ApplyError, match="no method 'clear'"):
                await members["a"].call(new.Shop.clear)
            assert await members["b"].read(summary) == TRADED

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize(
    "record",
    [
        "@dataclass\nclass Order",
        "class Order(pydantic.BaseModel)",
        "class Order(msgspec.Struct, tag=True, omit_defaults=True)",
    ],
)
def test_returned_record_can_get_a_field_during_a_deploy(tmp_path, record):
    edits = (*IMPORTS, *RETURNS_ORDERS, "@dataclass\nclass Order", record)
    loose = ('"EUR"', '"EUR"\n    weight: float = 0\n    rebate: decimal.Decimal = 0')
    old, new = version(*edits), version(*edits, *NEW_FIELD, *loose)

    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await form_cluster(members, old)
            for changed in (new, old):
                await deploy(members, "c", changed.Shop())
                for name, app in [("a", old), ("c", changed)]:
                    result = await members[name].call(app.Shop.place, app.Order(cents=1))
                    assert result["all"][-1] == app.Order(cents=1)
                await members["c"].read(vars)
                assert members["c"].status().divergences == 0
            for name in "abc":
                await members[name].read(vars)
                assert members[name].status().divergences == 0

    run(main())


@pytest.mark.slow
def test_call_made_before_the_first_election_keeps_its_signature(tmp_path):
    app = version(*RETURNS_ORDERS)

    async def main():
        async with (
            cluster(tmp_path) as members,
            Participant(
                cluster="shop",
                member="a",
                members={"a": members.member("a").address},
                state=app.Shop(),
                directory=members.directory("a"),
                settings=LOG_ONLY,
            ) as shop,
        ):
            await trade(shop, app)
        changed = version(*RETURNS_ORDERS, *NEW_FIELD, "copies: int = 1", "copies: int = 2")
        assert await reopen(tmp_path, changed.Shop()) == TRADED

    run(main())


@pytest.mark.slow
def test_first_call_after_a_restart_keeps_the_defaults_of_its_caller(tmp_path):
    new = version("copies: int = 1", "copies: int = 10")

    async def main():
        async with cluster(tmp_path) as members:
            await form_cluster(members, version())
            await deploy(members, "c", new.Shop())
            await members["c"].call(new.Shop.place, new.Order(1))
            assert await members["c"].call(new.Shop.count) == 10

    run(main())


def test_signatures_do_not_count_towards_the_size_of_a_batch(tmp_path):
    change, settings = ["place", [{"cents": 1}], {}], replace(STEADY, max_change_bytes=4096)

    async def main():
        async with cluster(tmp_path, "a", state=version().Shop(), settings=settings) as members:
            assert await members["a"].submit_all([change] * 150) == [None] * 150
            with pytest.raises(InvalidChangeError, match="max_change_bytes"):
                await members["a"].submit_all([change] * 300)

    run(main())


@pytest.mark.parametrize(
    "constant",
    [
        "datetime.timedelta(days=#)",
        "functools.cache(lambda: #)",
        "functools.partial(round, ndigits=#)",
        "re.compile('#')",
        "{('a', #)}",
        "collections.defaultdict(lambda: #)",
        "collections.deque(maxlen=#)",
        "collections.namedtuple('Fees', 'card')(#)",
        "msgspec.defstruct('Fees', ['card'], module=__name__)(#)",
        "msgspec.defstruct('Fees', [('card', int, #)], module=__name__)",
        "pydantic.create_model('Fees', card=(int, #))",
    ],
)
def test_fingerprint_covers_common_constants(constant):
    first, again, second = (
        fingerprint(version(*IMPORTS, "FEE = 1", f"FEE = {constant}", "#", digit).Shop())
        for digit in "112"
    )
    assert first == again != second


def test_snapshot_finds_an_enum_whose_module_was_renamed(monkeypatch):
    def application(module):
        app = version(
            *IMPORTS, "FEE = 1", f"Wrap = enum.StrEnum('Wrap', 'gift', module={module!r})"
        )
        monkeypatch.setitem(sys.modules, module, app)
        return app

    old, new = application("shop_script"), application("shop_package")
    before, after = old.Shop(), new.Shop()
    before.orders.append(old.Order(1, old.Wrap.gift))
    snapshot = before.snapshot()
    monkeypatch.delitem(sys.modules, "shop_script")
    after.install(io.BytesIO(snapshot))
    assert after.orders[0].note is new.Wrap.gift
