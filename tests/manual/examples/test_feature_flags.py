"""The feature-flag service, as real processes."""

import signal
from pathlib import Path

import pytest

from tests.harness.ports import free_ports
from tests.manual.examples.programs import Client, Programs


@pytest.mark.slow
def test_three_members_serve_the_same_flags(tmp_path: Path) -> None:
    ports = free_ports(6)
    listed = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", ports, strict=False))
    with Programs("state_machines/feature_flags.py") as programs:
        members = []
        for name, web in zip("abc", ports[3:], strict=True):
            process = programs.start(
                *("--id", name, "--members", listed, "--http", f"127.0.0.1:{web}"),
                *("--directory", str(tmp_path / name)),
            )
            process.until(f"{name} serves http://127.0.0.1:{web}")
            members.append(process)
        a, b, c = (Client(port) for port in ports[3:])

        status, flag = b("PUT", "/flags/sale", {"percent": 100})
        assert (status, flag["percent"]) == (200, 100)
        assert c("GET", "/flags") == (200, {"sale": flag})
        assert b("GET", "/flags/nothing/for/ada") == (200, {"enabled": False})
        assert c("PUT", "/flags/sale", {"percent": "all"})[0] == 400
        assert c("PUT", "/flags/sale", {"percent": 50, "version": 1})[0] == 409
        status, half = a("PUT", "/flags/sale", {"percent": 50, "version": flag["version"]})
        assert status == 200
        assert half["version"] > flag["version"]
        users = [a("GET", f"/flags/sale/for/user{n}")[1]["enabled"] for n in range(40)]
        assert 5 < sum(users) < 35

        # The master is killed; the others go on.
        members[0].kill()
        assert b("DELETE", f"/flags/sale?version={half['version']}") == (204, None)
        assert c("GET", "/flags") == (200, {})
        members[1].signal(signal.SIGTERM)
        members[2].signal(signal.SIGINT)
        assert members[1].end() == 0
        assert members[2].end() == 0
