"""Real processes on every built-in transport, with and without TLS.

The master is killed and restarted while the others continue. The result is checked as in
``test_kill``.
"""

from itertools import product
from pathlib import Path

import pytest

from clusterconsensus import transports
from tests.system.cluster_lifecycle.kills import kill_master, run
from tests.transport import certificates

OURS = [name for name, package in transports().items() if package == "clusterconsensus"]


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "protection"), [*product(OURS, ("plain", "tls"))])
def test_cluster_survives_master_kill_on_each_transport(
    transport: str, protection: str, tmp_path: Path
) -> None:
    options: dict[str, dict[str, object]] = {name: {} for name in "abc"}
    if protection == "tls":
        for name in options:
            place = tmp_path / f"{name}.secrets"
            certificates.write(place, certificates.names_of(name))
            options[name]["tls"] = str(place)
    run(tmp_path, "abc", kill_master, transport=transport, options=options)


def test_all_built_in_transports_are_covered() -> None:
    assert OURS == ["grpc", "http", "tcp"]
