"""Quota, large results and watches on real members."""

import asyncio
import contextlib
from unittest.mock import AsyncMock, Mock

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from clusterconsensus import (
    ApplyError,
    OverloadedError,
    ParticipantClosedError,
    RemovedError,
    SettingsError,
)
from clusterconsensus.feature_levels import FEATURE_LEVEL, OLDEST_MEMBER_LEVEL
from clusterconsensus.monitoring.metrics import METRICS
from clusterconsensus.monitoring.prometheus import ParticipantCollector
from clusterconsensus.store import Put, Store
from clusterconsensus.store.model import errors, limits
from tests.monitoring.alerts import Alerts
from tests.participant.helpers import Ports, run
from tests.support.patience import until
from tests.transport.certificates import names_of, write


@pytest.fixture
def stores(tmp_path):
    """Start members, and return them with the master first."""

    @contextlib.asynccontextmanager
    async def start(names, **options):
        members = {name: addresses[name] for name in names}
        async with contextlib.AsyncExitStack() as stack:
            made = [Store(n, members=members, directory=tmp_path / n, **options) for n in names]
            for store in made:
                await stack.enter_async_context(store)
            await until(lambda: all(store.participant.has_master for store in made))
            await made[0].get("ready")
            yield sorted(made, key=lambda store: not store.participant.is_master)

    with contextlib.closing(Ports()) as ports:
        addresses = {name: ports.take() for name in "ab"}
        yield start


@pytest.mark.slow
def test_quota_is_replicated_survives_a_restart_and_raises_the_alert(stores):
    async def main():
        async with stores("ab", quota_bytes=10_000) as (_, follower):
            with pytest.raises(errors.QuotaExceededError):
                await follower.put("k", bytes(10_000))
            await follower.put("k", bytes(9_000))
        async with stores("ab") as (master, _):
            with pytest.raises(errors.QuotaExceededError, match="quota of 10000"):
                await master.put("other", bytes(1_000))
            registry, alerts = CollectorRegistry(), Alerts()
            registry.register(ParticipantCollector(master.participant))
            alerts.take(0.0, [generate_latest(registry).decode()])
            assert ("StoreNearQuota", master.participant.member.id) in alerts.pending
            assert master.participant.status().store["size_bytes"] == 9_301

    run(main())


@pytest.mark.slow
def test_concurrent_large_results_are_all_returned(stores, monkeypatch):
    monkeypatch.setattr(limits, "MAX_ENTRY_RESULT_BYTES", 2 * limits.MIB)

    async def main():
        value = bytes(limits.MAX_VALUE_BYTES)
        async with stores("ab") as (_, follower):
            await follower.put("k", value)
            touch = Put(b"k", want_previous=True, ignore_value=True)
            results = await asyncio.gather(*(follower.change(touch) for _ in range(4)))
            assert sorted(result.previous.version for result in results) == [1, 2, 3, 4]
            assert all(result.previous.value == value for result in results)

    run(main())


def test_watches_end_when_their_member_is_removed_or_stops(stores):
    async def main():
        async with stores("ab") as (master, follower):
            stopped, removed = master.watch("k"), follower.watch("k")
            await master.participant.remove_participant(follower.participant.member.id)
            with pytest.raises(RemovedError):
                await anext(removed)
            with pytest.raises(RemovedError):
                await anext(follower.watch("k"))
            await master.participant.aclose()
            with pytest.raises(ParticipantClosedError):
                await anext(stopped)

    run(main())


def test_watch_reports_a_stale_member_and_continues_afterwards(stores, monkeypatch):
    async def main():
        async with stores("ab") as (master, follower):
            watch = follower.watch("k", max_staleness_seconds=0.6)
            with monkeypatch.context() as partition:
                partition.setattr(master.participant._transport, "send", lambda *_: None)
                with pytest.raises(errors.StaleWatchError):
                    await anext(watch)
            revision, found = await master.put("k", "v"), None
            while found is None:
                with contextlib.suppress(errors.StaleWatchError):
                    found = await anext(aiter(watch))
            assert found[0] == revision

    run(main())


@pytest.mark.slow
def test_rise_of_the_feature_level_is_logged_once_per_member(stores, monkeypatch, caplog):
    caplog.set_level("INFO", "clusterconsensus")

    async def main():
        for level in (OLDEST_MEMBER_LEVEL, FEATURE_LEVEL):
            monkeypatch.setattr("clusterconsensus.consensus.acceptor.FEATURE_LEVEL", level)
            async with stores("ab") as members:
                for store in members:
                    await store.put("k", "v")
                    await store.get("k")

    run(main())
    rise = f"rose from {OLDEST_MEMBER_LEVEL} to {FEATURE_LEVEL}"
    assert caplog.text.count("rose from") == caplog.text.count(rise) == 2


@pytest.mark.slow
def test_members_with_tls_replicate_over_encrypted_connections(stores, tmp_path):
    async def main():
        tls = write(tmp_path / "certificates", names_of("a", "b"))
        async with stores("ab", tls=tls) as (master, follower):
            await master.put("k", "v")
            assert await follower.get("k") == b"v"
            [validity] = [each for each in METRICS if each.name == "network_certificate_seconds"]
            assert validity.read(master.participant.status()) > 0
            with pytest.raises(SettingsError, match="must not be given together"):
                async with stores("a", tls=tls, transport=master.participant._transport):
                    pass

    run(main())


def test_client_addresses_assigned_after_the_start_are_announced(stores):
    async def main():
        async with stores("a") as [store]:
            store.client_addresses = ("http://127.0.0.1:1",)
            await until(lambda: store.state.addresses == {"a": store.client_addresses})

    run(main())


@pytest.mark.parametrize("quota", [0, -1, 2**63, 1.5, "2GiB", True])
def test_invalid_quota_is_rejected(tmp_path, quota):
    with pytest.raises(SettingsError, match="quota_bytes"):
        Store("a", members={"a": "127.0.0.1:1"}, directory=tmp_path, quota_bytes=quota)


def test_watch_on_a_member_starts_after_the_changes_of_other_members(stores):
    async def main():
        async with stores("ab") as (master, follower):
            await master.put("k", "earlier")
            await follower.get("k")
            async with follower.watch("k") as watch:
                revision = await master.put("k", "later")
                assert (await anext(watch))[0] == revision

    run(main())


def test_too_many_client_addresses_are_refused_at_the_assignment(stores):
    async def main():
        async with stores("a") as [store]:
            with pytest.raises(errors.InvalidOperationError, match="at most 8"):
                store.client_addresses = [f"http://127.0.0.1:{port}" for port in range(1, 100)]
            assert store.client_addresses == ()

    run(main())


@pytest.mark.parametrize(("timeout", "expected"), [(3.0, [3.0, 2.0, 1.0]), (1.0, [1.0])])
def test_change_that_exceeds_each_batch_is_repeated_only_until_its_timeout(
    stores, monkeypatch, timeout, expected
):
    async def refuse(change, *, timeout):
        given.append(timeout)
        raise ApplyError("BatchLimitError", "the batch is full")

    async def main():
        async with stores("a") as [store]:
            with monkeypatch.context() as patch:
                patch.setattr(store.participant, "submit", refuse)
                patch.setattr(store, "_clock", lambda: len(given))
                with pytest.raises(OverloadedError, match="was not applied"):
                    await store.change(Put(b"k"), timeout=timeout)

    given = []
    run(main())
    assert given == expected


def test_retry_raises_the_error_of_the_store_that_refused_the_change(stores, monkeypatch):
    async def main():
        async with stores("a") as [store]:
            refuse = AsyncMock(side_effect=ApplyError("QuotaExceededError", "the store is full"))
            monkeypatch.setattr(store.participant, "retry", refuse)
            with pytest.raises(errors.QuotaExceededError, match="the store is full"):
                await store.retry(Mock())

    run(main())
