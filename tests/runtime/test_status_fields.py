"""A member fills every field of its status, each from its own source."""

from unittest.mock import MagicMock

import msgspec

from clusterconsensus.runtime import status_report
from clusterconsensus.runtime.status import Status

SOURCES = {
    "cluster": "identity.cluster",
    "cluster_id": "identity.cluster_id",
    "disk_id": "identity.disk_id",
    "member": "driver.parts.member",
    "role": "local.role",
    "ballot": "local.master_ballot",
    "promised": "local.promised",
    "last_sequence": "local.log.last_seq",
    "durable_sequence": "local.log.durable_seq",
    "commit_sequence": "local.commit",
    "applied_sequence": "driver.parts.applier.applied",
    "checksum": "driver.parts.applier.checksum",
    "replicated_time": "driver.parts.applier.time",
    "state_version": "driver.parts.applier.version",
    "declared_version": "local.build.version",
    "configuration_sequence": "local.log.configuration_seq",
    "snapshot_sequence": "local.snapshot.seq",
    "recovery_target_sequence": "driver.parts.replica.recovery.target_seq",
    "log_cache_bytes": "local.log.cached_bytes",
    "recovering": "local.recovering",
    "diverged": "local.quarantined",
    "divergence": "driver.repairer.divergence",
    "divergences": "driver.repairer.divergences",
    "repairs": "driver.repairer.repairs",
    "snapshot_trouble": "driver.snapshots.snapshotter.trouble",
    "mismatched_attributes": "driver.snapshots.snapshotter.mismatched_attributes",
    "rival": "driver.quorum_monitor.rivals.trouble",
}
"""The fields that are copies. On a healthy member many are equal, which would hide a mistake."""


def test_every_field_is_filled_and_copies_come_from_their_sources(monkeypatch):
    driver = MagicMock(**{"reads.staleness_seconds.return_value": 1.0, "parts.directory": "/a"})
    parts = MagicMock(driver=driver, local=driver.parts.replica.local)
    parts.local.configure_mock(leads=False, last_contact_at=1.0)
    expected = {name: number for number, name in enumerate(SOURCES, 2)}
    parts.configure_mock(**{SOURCES[name]: number for name, number in expected.items()})
    monkeypatch.setattr(status_report, "Status", dict)
    monkeypatch.setattr(status_report, "hooks_of", MagicMock())
    found = status_report.report(driver, parts.identity, {})
    filled_elsewhere = {"version", "watches", "timers", "outboxes"}
    assert {*found, *filled_elsewhere} == {field.name for field in msgspec.structs.fields(Status)}
    assert {name: found[name] for name in SOURCES} == expected
