"""The FastAPI counter example, as real processes that replicate over the application's port."""

import signal
from pathlib import Path

import pytest

from tests.harness.ports import free_ports
from tests.manual.examples.programs import Client, Programs


@pytest.mark.slow
def test_counter_is_shared_by_three_members(tmp_path: Path) -> None:
    ports = free_ports(3)
    listed = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", ports, strict=True))
    with Programs("counter_api.py") as programs:
        members = []
        for name, port in zip("abc", ports, strict=True):
            members.append(
                programs.start(
                    "--id", name, "--members", listed, "--directory", str(tmp_path / name)
                )
            )
            members[-1].until(f"running on http://127.0.0.1:{port}")
        a, b, c = (Client(port) for port in ports)

        assert b("POST", "/counters/visits?by=3") == (200, 3)
        assert c("POST", "/counters/visits") == (200, 4)
        assert a("GET", "/counters/visits") == (200, 4)
        assert a("GET", "/counters/nothing") == (200, 0)
        assert a("POST", "/counters/visits?by=many")[0] == 422

        members[0].kill()
        assert b("POST", "/counters/visits") == (200, 5)
        assert c("GET", "/counters/visits") == (200, 5)
        for member in members[1:]:
            member.signal(signal.SIGTERM)
        assert [member.end() for member in members[1:]] == [-signal.SIGTERM] * 2  # uvicorn's way
