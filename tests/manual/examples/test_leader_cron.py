"""The example that runs scheduled jobs on the master, across a failover."""

import signal
from pathlib import Path

import pytest

from tests.harness.ports import free_ports
from tests.manual.examples.programs import Programs
from tests.sync.helpers import until


@pytest.mark.slow
def test_no_scheduled_job_runs_twice_across_failover(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.touch()

    def turns() -> list[tuple[int, int, str]]:
        """Turn, token and member of each run so far."""
        lines = log.read_text().splitlines()
        return [(int(turn), int(token), name) for turn, token, name in map(str.split, lines)]

    ports = free_ports(3)
    listed = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", ports, strict=True))
    with Programs("state_machines/leader_cron.py") as programs:
        members = {}
        for name in "abc":
            members[name] = programs.start(
                *("--id", name, "--members", listed, "--directory", str(tmp_path / name)),
                *("--job", "note", "0.1", f'echo "$TURN $TOKEN $MEMBER" >> {log}'),
            )
        until(lambda: len(turns()) > 3)
        (master,) = {name for _, _, name in turns()}
        members.pop(master).kill()
        before = len(turns())
        until(lambda: len(turns()) > before + 3)
        for member in members.values():
            member.signal(signal.SIGTERM)
            assert member.end() == 0

    taken = [turn for turn, _, _ in turns()]
    assert len(taken) == len(set(taken)), "a turn was run twice"
    tokens = [token for _, token, _ in sorted(turns())]
    assert tokens == sorted(tokens), "a later turn has a lower token"
    assert turns()[-1][2] in "bc"
