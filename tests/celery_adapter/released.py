"""The releases of the adapter, for upgrade tests."""

from tests.system.cluster_lifecycle.releases import unpacked

COMMITS = {"0.10.0": "0417d319", "0.11.0": "0d2792a5"}

ENTRY_POINTS = """
[celery.result_backends]
clusterconsensus = clusterconsensus.celery.backend:Backend

[celery.beat_schedulers]
clusterconsensus = clusterconsensus.celery.beat:Scheduler
clusterconsensus-django = clusterconsensus.celery.django_beat:DatabaseScheduler
"""


ALIAS_ENTRY_POINT = """
[kombu.serializers]
clusterconsensus = clusterconsensus.kombu_alias:NO_SERIALIZER
"""
"""From 0.11.0 on, this lets the URL select the broker."""


def installation_of(version, tmp_path_factory):
    """Return a folder for ``PYTHONPATH``, whose metadata hides this version's entry points."""
    source = unpacked(COMMITS[version], tmp_path_factory)
    metadata = source / f"clusterconsensus-{version}.dist-info"
    metadata.mkdir(exist_ok=True)
    (metadata / "METADATA").write_text(f"Name: clusterconsensus\nVersion: {version}\n")
    alias = "" if version == "0.10.0" else ALIAS_ENTRY_POINT
    (metadata / "entry_points.txt").write_text(ENTRY_POINTS + alias)
    return source
