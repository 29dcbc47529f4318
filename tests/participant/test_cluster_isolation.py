"""Fault isolation between clusters that share processes and transports."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest

from clusterconsensus import (
    BrokenInvariantError,
    ParticipantClosedError,
    Settings,
    StoragePoisonedError,
    TcpTransport,
)
from tests.participant.helpers import FAST, STEADY, Cluster, FaultyFiles, Ports, error_of, run
from tests.support.patience import until

NAMES = "abc"

PATIENT = msgspec.structs.replace(STEADY, election_timeout_seconds=30.0, retry_seconds=10.0)
"""With these settings, a lost master is not replaced before the test fails."""


@asynccontextmanager
async def neighbours(
    base: Path, files: FaultyFiles, settings: Settings = FAST
) -> AsyncIterator[tuple[Cluster, Cluster]]:
    """Three transports, each with a member of the cluster ``shop``, whose disks may have trouble,
    and one of the cluster ``bank``."""
    ports = Ports()
    shop = Cluster(base / "shop", ports, settings, "shop")
    bank = Cluster(base / "bank", ports, PATIENT, "bank")
    try:
        transports = {name: TcpTransport(shop.member(name).address) for name in NAMES}
        for held, options in ((shop, {"files": files}), (bank, {})):
            held.base.mkdir()
            for name in NAMES:
                held.settle_at(name, shop.member(name).address)
                await held.start(name, transport=transports[name], **options)
            await held["a"].init_master()
            for name in NAMES[1:]:
                await held["a"].add_participant(held.member(name))
        yield shop, bank
    finally:
        files.go.set()
        await shop.close()
        await bank.close()
        ports.close()


async def works(bank: Cluster) -> None:
    """Every member of the bank has a change applied, and its first master still leads."""
    for name in NAMES:
        before = bank["a"].state.items.get(name, 0)
        assert await bank[name].submit([name, 1]) == before + 1
    assert bank["a"].is_master


@pytest.mark.slow
def test_disk_failure_in_one_cluster_does_not_affect_another(tmp_path: Path) -> None:
    async def main() -> None:
        files = FaultyFiles()
        async with neighbours(tmp_path, files) as (shop, bank):
            files.go.clear()
            stuck = asyncio.ensure_future(shop["a"].submit(["x", 1]))
            await works(bank)
            assert not stuck.done()
            files.go.set()
            assert await stuck == 1
            files.failing = True
            await error_of(shop["a"].submit(["x", 1]))
            assert isinstance(await error_of(shop["a"].wait_closed()), StoragePoisonedError)
            await works(bank)

    run(main())


@pytest.mark.slow
def test_member_removal_or_failure_does_not_affect_another_cluster(tmp_path: Path) -> None:
    async def main() -> None:
        async with neighbours(tmp_path, FaultyFiles()) as (shop, bank):
            await shop["a"].remove_participant("c")
            await until(lambda: shop["c"].status().role == "removed")
            await works(bank)
            # Inject an unexpected exception while a message is being received.
            driver = shop["b"]._driver
            assert driver is not None
            driver.replica.acceptor.end_of_turn = None  # type: ignore[method-assign,assignment]
            assert isinstance(await error_of(shop["b"].wait_closed()), BrokenInvariantError)
            assert isinstance(await error_of(shop["b"].submit(["x", 1])), ParticipantClosedError)
            await works(bank)

    run(main())


@pytest.mark.slow
def test_heavy_load_in_one_cluster_does_not_starve_another(tmp_path: Path) -> None:
    async def main() -> None:
        async with neighbours(tmp_path, FaultyFiles(), PATIENT) as (shop, bank):
            text = "x" * 200_000
            flood = asyncio.gather(*(shop[name].submit(text) for name in NAMES * 20))
            writes = 0
            while not flood.done():
                writes += 1
                assert await bank["a"].submit(["x", 1]) == writes
            assert await flood == [len(text)] * len(NAMES) * 20
            assert writes > 1
            await works(bank)

    run(main())
