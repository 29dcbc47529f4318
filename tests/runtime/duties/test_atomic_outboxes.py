"""The outbox of an atomic class keeps an item whose method raises, unless that is a refusal."""

# ruff: noqa: RUF012

import asyncio

import pytest

from clusterconsensus import Machine, Refusal, Table, outbox
from clusterconsensus.monitoring.class_health import stuck_work
from tests.runtime.duties.outbox_world import simulate


def shop(version):
    class Shop(Machine, version=version, atomic_since=1):
        unpaid: Table[str, int] = {}
        results: list[str] = []

        def order(self, *keys: str) -> None:
            self.unpaid.update(dict.fromkeys(keys, 1))

        def resume(self, key: str) -> None:
            self.charged(key, 1, "paid")

        @outbox("unpaid")
        def charged(self, key: str, attempt: int, result: str) -> None:
            self.results.append(key)
            if key == "bug" and self.context.version < 2:
                raise KeyError(key)
            if key == "early" and "late" not in self.results:
                raise KeyError(key)
            if key.startswith("refused"):
                raise Refusal(key)
            if key == "again" and attempt < 3:
                self.unpaid[key] = attempt + 1

    return Shop


Shop = shop(1)


@pytest.mark.essential
def test_item_stays_and_its_result_is_recorded_later_without_a_second_action(caplog):
    async def scenario(members):
        await members["a"].call(Shop.order, "early")
        await asyncio.sleep(5)
        assert (await members.results(), members.statistics().pending) == ([], 1)
        assert members.statistics().problem == "its method charged has raised KeyError"
        await members["a"].call(Shop.order, "late")
        await asyncio.sleep(10)
        assert await members.results() == ["late", "early"]
        assert (members.keys(), members.statistics().performed) == (["early", "late"], 2)
        assert not [*stuck_work(members["a"].status())]
        assert caplog.text.count("has performed and kept 'early'") == 1

    simulate(scenario, kind=Shop)


@pytest.mark.essential
def test_stuck_item_is_a_finding_until_the_repair_is_deployed():
    async def scenario(members):
        await members["a"].call(Shop.order, "bug")
        await asyncio.sleep(1)
        [finding] = stuck_work(members["a"].status())
        assert "cannot record results, because its method charged raises (kept items: 1)" in finding
        await members.stop("a")
        await members.start("a", shop(2))
        await asyncio.sleep(5)
        assert (await members.results(), members.statistics().pending) == (["bug"], 0)

    simulate(scenario, kind=Shop)


@pytest.mark.essential
def test_refusal_discards_the_item_and_undoes_the_body():
    async def scenario(members):
        keys = [f"refused {number}" for number in range(40)]
        await members["a"].call(Shop.order, *keys, "paid")
        await asyncio.sleep(5)
        assert (await members.results(), members.statistics().pending) == (["paid"], 0)
        assert len(members.requests) == 41

    simulate(scenario, kind=Shop)


def test_item_that_its_method_adds_again_is_performed_after_a_pause():
    async def scenario(members):
        await members["a"].call(Shop.order, "again")
        await asyncio.sleep(5)
        first, second, _ = members.requests
        assert second.at - first.at >= 0.2

    simulate(scenario, kind=Shop)


def test_refusal_within_another_method_keeps_the_item():
    machine = Shop()
    machine.order("refused")
    with pytest.raises(Refusal):
        machine.resume("refused")
    assert machine.unpaid == {"refused": 1}
    with pytest.raises(Refusal):
        machine.charged("refused", 1, "paid")
    assert (machine.unpaid, machine.results) == ({}, [])
