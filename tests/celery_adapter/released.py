"""The first release of the adapter, for upgrade tests."""

from tests.cluster_lifecycle.releases import unpacked

ENTRY_POINTS = """
[celery.result_backends]
clusterconsensus = clusterconsensus.celery.backend:Backend

[celery.beat_schedulers]
clusterconsensus = clusterconsensus.celery.beat:Scheduler
clusterconsensus-django = clusterconsensus.celery.django_beat:DatabaseScheduler
"""


def installation_of_0_10_0(tmp_path_factory):
    """Return a folder for ``PYTHONPATH``, whose metadata hides this version's entry points."""
    source = unpacked("0417d319", tmp_path_factory)
    metadata = source / "clusterconsensus-0.10.0.dist-info"
    metadata.mkdir(exist_ok=True)
    (metadata / "METADATA").write_text("Name: clusterconsensus\nVersion: 0.10.0\n")
    (metadata / "entry_points.txt").write_text(ENTRY_POINTS)
    return source
