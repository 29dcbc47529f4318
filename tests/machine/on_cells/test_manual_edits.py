"""The edits of "Changing a class" are deployed one member at a time, between calls."""

import pytest

from clusterconsensus import ApplyError, ReplayError
from tests.machine.deploys import NEW_FIELD, NOTE, deploy, form_cluster
from tests.machine.on_cells.ledger import driver_of
from tests.machine.versions import summary, version
from tests.participant.helpers import cluster, run
from tests.support.patience import until

pytestmark = pytest.mark.slow

IMPORTS = ("import Machine", "import Index, Machine, Table, outbox, timer")
HOLDS = (
    *IMPORTS,
    *("total: int = 5", "total: int = 5\n    held: Table[int, float] = {}"),
    "    def count",
    """    def hold(self, seat: int, seconds: float) -> None:
        self.held[seat] = self.context.time + seconds

    def count""",
)


def with_timer(grace_seconds, options=""):
    return (
        "    def count",
        f"""    def expired(self, now: float) -> list[int]:
        return [seat for seat, until in self.held.items() if until + {grace_seconds} <= now]

    @timer(when=expired{options})
    def release(self) -> None:
        for seat in self.expired(self.context.time):
            del self.held[seat]
            self.total += 1

    def count""",
    )


def declaring(keywords):
    return "(Machine)", f"(Machine, {keywords})"


async def roll_out(members, app, *change):
    """Restart each member with a class, and submit a change after each restart."""
    for name in "cba":
        await deploy(members, name, app.Shop())
        if change:
            await members[name].submit([change[0], list(change[1:]), {}])
    wanted = app.Shop.__state_version__
    for member in members.running.values():
        await until(lambda member=member: member.status().state_version == wanted)
        assert member.status().divergences == 0


def test_branch_field_and_default_take_effect_with_their_versions(tmp_path):
    branch = ("+ FEE", "+ (100 if self.context.version >= 2 else FEE)")
    second = version(*declaring("version=2"), *branch, *NEW_FIELD)
    third = version(
        *declaring("version=3, oldest_version=2"), *NEW_FIELD, '"EUR"', '"USD"', "= 5", "= 500"
    )

    async def main():
        async with cluster(tmp_path) as members:
            await form_cluster(members, version())
            await members["a"].submit(["place", [{"cents": 1}], {}])
            await deploy(members, "a", second.Shop())
            await members["a"].transfer_master("a")
            await members["a"].submit(["pay", [0, 0], {}])
            await roll_out(members, second)
            await members["a"].submit(["pay", [0, 0], {}])
            await roll_out(members, third, "place", {"cents": 2})
            for member in members.running.values():
                orders, total = await member.read(lambda shop: (shop.orders, shop.total))
                assert ([each.currency for each in orders], total) == (["EUR", *["USD"] * 3], 106)
            await members.stop("c")
            with pytest.raises(ReplayError, match="supports version 3"):
                await members.start("c", state=second.Shop())

    run(main())


def test_data_is_renamed_moved_indexed_and_erased(tmp_path):
    rows = (*IMPORTS, "list[Order] = []", "dict[int, Order] = {}")
    rows += ("self.orders += [order] * copies", "self.orders[len(self.orders)] = order")
    table = (*rows, "dict[int", "Table[int", "Order", "Purchase", "= 5", "= 5\n    cents: int = 0")
    table += ("self.total += cents - rebate + FEE", "self.cents = 100 * self.total")
    second = version(*table, *declaring('version=2, converted={"orders": 2}'))
    index = "    by_cents = Index(orders, lambda each: each.cents, unique=True, since_version=3)\n"
    third = version(
        *table,
        *declaring('version=3, oldest_version=2, retired=["total", "Purchase.note"]'),
        *(f"    {NOTE}\n", "", "    total: int = 5\n", index, "100 * self.total", "0"),
    )

    async def main():
        async with cluster(tmp_path) as members:
            await form_cluster(members, version(*rows))
            await roll_out(members, second, "place", {"cents": 1, "note": "secret"})
            await members["a"].submit(["pay", [0, 0], {}])
            await roll_out(members, third, "count")
            with pytest.raises(ApplyError, match="by_cents"):
                await members["a"].submit(["place", [{"cents": 1}], {}])
            for member in members.running.values():
                cells = driver_of(member).parts.applier.cells
                await until(lambda cells=cells: b"secret" not in b"".join(cells.snapshot()))
                assert not cells.engine.replica.is_stored("total")
                found = await member.read(lambda shop: (list(shop.orders.values()), shop.cents))
                assert found == ([third.Purchase(1)] * 3, 500)

    run(main())


def test_edit_of_a_condition_without_a_version_affects_only_later_items(tmp_path):
    old, new = (version(*HOLDS, *with_timer(seconds)) for seconds in (0, 3600))

    async def main():
        async with cluster(tmp_path) as members:
            await form_cluster(members, old)
            await members["a"].call(old.Shop.hold, 1, -60.0)
            await until(lambda: members["a"].state.total == 6)
            await roll_out(members, new, "count")
            await members["a"].call(new.Shop.hold, 2, -60.0)
            await members["a"].call(new.Shop.hold, 3, -7200.0)
            for member in members.running.values():
                await until(lambda member=member: member.state.total == 7)
                assert await member.read(lambda shop: list(shop.held)) == [2]

    run(main())


def test_timer_is_added_with_a_version_and_removed_again(tmp_path):
    second = version(*HOLDS, *with_timer(0, ", since_version=2"), *declaring("version=2"))
    third = version(*HOLDS, *declaring("version=3, oldest_version=2"))

    async def main():
        async with cluster(tmp_path) as members:
            await form_cluster(members, version(*HOLDS))
            await deploy(members, "a", second.Shop())
            await members["a"].transfer_master("a")
            await members["a"].submit(["hold", [1, -60.0], {}])
            assert members["a"].status().timers["release"].calls == 0
            await roll_out(members, second)
            await until(lambda: members["a"].state.total == 6)
            await roll_out(members, third, "hold", 2, 3600.0)
            assert await members["b"].read(summary) == ([], 6)

    run(main())
