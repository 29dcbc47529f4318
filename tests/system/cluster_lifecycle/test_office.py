"""Rounding, refusals, passed dates and endless calls in real processes, also with data of 0.8.0."""

import asyncio
import time

import pytest

from tests.harness.processes import read_text
from tests.support.patience import until
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import RELEASES, ask, run, unpacked

pytestmark = pytest.mark.slow

HALF_UP, HALF_EVEN = "1.79", "1.78"


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return unpacked(RELEASES[8], tmp_path_factory)


def deploy(group, kind, source, **options):
    group.program = "tests.system.cluster_lifecycle.office"
    group.arguments = {"kind": kind, "members": group.addresses, "options": options}
    group.sources = dict.fromkeys(group.names, source)


async def start_all(group):
    await asyncio.gather(*map(group.start, group.names))


async def ask_all(group, command):
    return [await ask(group, name, command) for name in group.names]


def log_of(group, name):
    return read_text(group.base / f"{name}.log")


def test_old_log_keeps_its_rounding_and_new_calls_get_the_new_one(tmp_path, released):
    async def story(group):
        deploy(group, "invoices", released)
        await start_all(group)
        assert await ask_all(group, "dump") == [[]] * 3
        assert await ask_all(group, "add") == [HALF_UP] * 3
        await ask_all(group, "sell")
        await group.kill(*group.names)
        deploy(group, "invoices", SOURCE)
        await start_all(group)  # replays what 0.8.0 has applied
        await group.is_upgraded()
        assert await ask_all(group, "add") == [HALF_EVEN] * 3
        assert await ask_all(group, "sell") == [["SoldOut", "SoldOut", "no apples", False]] * 3
        await group.kill(*group.names)
        await start_all(group)
        assert await ask_all(group, "dump") == [[HALF_UP] * 3 + [HALF_EVEN] * 3] * 3
        for name in group.names:
            assert (await group.running[name].ask("status"))["divergences"] == 0
        assert "ERROR" not in group.logs()

    run(tmp_path, "abc", released, story, patience=2)


@pytest.mark.parametrize("names", ["a", "abc"])
@pytest.mark.parametrize("has_snapshot", [False, True])
def test_data_with_passed_dates_opens_after_the_checks_have_moved(
    tmp_path, released, names, has_snapshot
):
    async def story(group):
        deploy(group, "rooms", released, is_repaired=False)
        await start_all(group)
        start = await ask(group, "a", "book")
        assert set(await ask_all(group, "dump")) == {2}
        if has_snapshot:
            await ask_all(group, "snapshot")
        await group.kill(*names)
        await until(lambda: time.time() > start)
        deploy(group, "rooms", SOURCE, is_repaired=False)
        await asyncio.gather(*map(group.start, names), return_exceptions=True)
        await until(lambda: all("use a plain date" in log_of(group, name) for name in names))
        await group.kill(*names)
        deploy(group, "rooms", SOURCE, is_repaired=True)
        await start_all(group)
        assert set(await ask_all(group, "dump")) == {2}
        assert await ask(group, "a", "book")
        assert set(await ask_all(group, "dump")) == {4}

    run(tmp_path, names, released, story, patience=2)


def reports(group, name):
    return log_of(group, name).count("Printer.paginate (change 0 of log entry ")


@pytest.mark.parametrize("names", ["a", "abc"])
def test_runbook_ends_an_endless_call_without_loss(tmp_path, names):
    async def story(group):
        deploy(group, "printer", SOURCE, is_repaired=False)
        await start_all(group)
        acknowledged = max(await ask_all(group, "print") + await ask_all(group, "print"))
        await ask(group, "a", "hang")
        await until(lambda: sum(reports(group, name) > 0 for name in names) > len(names) / 2)
        await group.kill(*names)
        before = sum(reports(group, name) for name in names)
        starting = asyncio.gather(*map(group.start, names), return_exceptions=True)
        await until(lambda: sum(reports(group, name) for name in names) > before)
        assert "in paginate\n    time.sleep(0.01)" in group.logs()
        await group.kill(*names)
        await starting
        deploy(group, "printer", SOURCE, is_repaired=True)
        await start_all(group)
        assert set(await ask_all(group, "dump")) == {acknowledged} == {2 * len(names)}
        assert await ask(group, "a", "print") == acknowledged + 1

    run(tmp_path, names, SOURCE, story, patience=2)
