"""The previous release of the adapter, for upgrade tests."""

from tests.system.cluster_lifecycle.releases import PREVIOUS, unpacked


def released_variables(tmp_path_factory):
    """Return the environment variables of a process that runs the previous release."""
    return {"PYTHONPATH": str(unpacked(PREVIOUS.commit, tmp_path_factory))}
