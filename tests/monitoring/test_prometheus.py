"""Prometheus metrics, and the documentation of every metric and alert."""

import asyncio
import re
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from clusterconsensus import Participant, WrongLoopError
from clusterconsensus.monitoring.metrics import METRICS, PREFIX
from clusterconsensus.monitoring.prometheus import ParticipantCollector
from clusterconsensus.monitoring.queue_metrics import QUEUE_METRICS
from clusterconsensus.monitoring.schedule_metrics import SCHEDULE_METRICS
from tests.participant.helpers import cluster, run
from tests.support.documents import DOCS, passage, read
from tests.support.patience import until
from tests.sync.helpers import founded


def samples(text: str) -> dict[str, float]:
    """Every sample by its name and its labels, except the usual two."""
    found: dict[str, float] = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            labels = dict(sample.labels)
            assert (labels.pop("cluster"), labels.pop("member")[0]) == ("shop", "a")
            own = "".join(f"{{{name}={value}}}" for name, value in labels.items())
            found[sample.name.removeprefix(PREFIX) + own] = sample.value
    return found


@pytest.mark.slow
def test_metrics_count_elections_submits_and_syncs(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a") as held:
            registry = CollectorRegistry()
            registry.register(ParticipantCollector(held["a"], held.make("b")))  # b never starts
            for _ in range(3):
                await held["a"].submit(["x", 1])
            found = samples(generate_latest(registry).decode())
            assert found["server_has_leader"] == found["server_is_leader"] == 1
            assert found["server_elections_won_total"] == 1
            assert found["server_entry_changes_sum"] == 3
            assert found["server_submit_duration_seconds_count"] == 3
            assert found["server_submit_duration_seconds_bucket{le=+Inf}"] == 3
            assert found["server_commit_duration_seconds_count"] >= 3
            assert found["disk_journal_sync_duration_seconds_count"] >= 3
            assert found["server_members{standing=voter}"] == 1
            assert found["server_proposals_applied_total"] == held["a"].status().applied_sequence
            await until(lambda: held["a"].status().measures["lag_seconds"].count)
            # From a thread of its own, as prometheus_client.start_http_server does it.
            text = await asyncio.to_thread(generate_latest, registry)
            assert samples(text.decode())["server_event_loop_lag_seconds_count"] >= 1
            await held["a"].submit_all([["x", 1]] * 5)
            await held["a"].submit(["x", 1])
            assert samples(generate_latest(registry).decode())["server_entry_changes_sum"] == 9

    run(main())


def test_metrics_show_failed_submits_and_missing_master(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as held:
            alone = await held.start("a")
            registry = CollectorRegistry()
            registry.register(ParticipantCollector(alone))
            with pytest.raises(Exception, match="no master"):
                await alone.submit("x", timeout=0.01)
            found = samples(generate_latest(registry).decode())
            assert found["server_proposals_failed_total"] == 1
            assert found["server_has_leader"] == 0
            assert "server_leader_silent_seconds" not in found, "it never was heard"
            await alone.aclose()
            assert samples(generate_latest(registry).decode())["server_running"] == 0

    run(main())


def test_blocking_participant_can_be_scraped_without_event_loop(tmp_path: Path) -> None:
    with founded(tmp_path) as participant:
        registry = CollectorRegistry()
        registry.register(ParticipantCollector(participant))
        text = generate_latest(registry).decode()
        assert re.search(r"^clusterconsensus_server_is_leader\{.*\} 1.0$", text, re.MULTILINE)


def test_collector_for_async_participant_requires_its_event_loop(tmp_path: Path) -> None:
    async def make() -> Participant[object]:
        async with cluster(tmp_path) as held:
            return held.make("a")

    participant = asyncio.run(make())
    with pytest.raises(WrongLoopError, match="must be created in the participants' event loop"):
        ParticipantCollector(participant)


def test_a_registry_refuses_the_same_metrics_twice(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as held:
            registry = CollectorRegistry()
            registry.register(ParticipantCollector(held.make("a")))
            with pytest.raises(ValueError, match="Duplicated"):
                registry.register(ParticipantCollector(held.make("b")))

    run(main())


def test_every_alert_is_documented_and_uses_existing_metrics() -> None:
    rules = read(DOCS / "alerts.yml")
    section = passage("alerts")
    listed = re.findall(r"^- (`.+?`):", section, re.MULTILINE)
    documented = re.findall(r"`(\w+)`", str(listed))
    assert sorted(documented) == sorted(re.findall(r"alert: (\w+)", rules))
    names = {
        f"clusterconsensus_{metric.name}"
        for metric in (*METRICS, *QUEUE_METRICS, *SCHEDULE_METRICS)
    }
    assert rules.count("description: ") == rules.count("- alert: "), "each names the next step"
    used = re.findall(r"clusterconsensus_\w+", rules)
    assert used
    for name in used:
        assert name.removesuffix("_bucket") in names


def test_every_metric_is_documented() -> None:
    section = passage("metrics")
    rows = re.findall(r"^- `(\w+_\w+)`: (.+?)( Histogram\.)?$", section, re.MULTILINE)
    assert sorted(rows) == sorted(
        (metric.name, metric.meaning, " Histogram." if metric.kind == "histogram" else "")
        for metric in (*METRICS, *QUEUE_METRICS, *SCHEDULE_METRICS)
    )
    for metric in (*METRICS, *QUEUE_METRICS, *SCHEDULE_METRICS):
        assert metric.name.endswith("_total") == (metric.kind == "counter"), metric.name
        assert not metric.label or f"`{metric.label}`" in metric.meaning, metric.name
