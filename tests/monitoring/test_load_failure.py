"""A member that cannot load its cluster's data is not blamed on nondeterminism."""

from msgspec.structs import replace

from clusterconsensus.monitoring.health import findings
from tests.monitoring.test_health import master_fixture  # noqa: F401


def test_only_differing_results_point_to_nondeterminism(master):
    def advice(divergence):
        return str(findings(replace(master, diverged=True, divergence=divergence)))

    assert "deterministic" in advice("its results differ")
    unloadable = advice("the snapshot of sequence 3 cannot be installed: the data is not a store's")
    assert "same program" in unloadable
    assert "deterministic" not in unloadable
