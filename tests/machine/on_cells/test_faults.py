"""Real processes with a nondeterministic class, under load and faults.

``CLUSTERCONSENSUS_KILL_CYCLES`` sets the number of faults, ``CLUSTERCONSENSUS_KILL_SEED`` the seed.
"""

import json

import pytest

from tests.harness.commands import run_process
from tests.support.patience import PATIENCE, until
from tests.support.searches import IS_FULL, how_many
from tests.system.cluster_lifecycle import kills
from tests.system.cluster_lifecycle.served import PROGRAM

FAULTS = [
    kills.deploy_edit,
    kills.partition_master,
    kills.hand_over,
    kills.stop_master,
    kills.kill_master,
    kills.kill_all,
    kills.deafen_master,
    kills.kill_two,
    kills.stop_and_kill,
    kills.kill_follower,
    kills.kill_while_it_starts,
]
"""These are injected in this order, and then randomly."""

CYCLES = how_many(6, 16, "CLUSTERCONSENSUS_KILL_CYCLES")
SECONDS = (1 + CYCLES / 2) * PATIENCE


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.timeout(SECONDS + PATIENCE)
@pytest.mark.parametrize("transport", ["tcp", "http", "grpc"] if IS_FULL else ["tcp"])
def test_acknowledged_results_survive_faults_and_edits_without_a_repair(tmp_path, transport):
    async def story(group):
        for cycle in range(CYCLES):
            await (FAULTS[cycle] if cycle < len(FAULTS) else group.chance.choice(FAULTS))(group)
        await until(lambda: any("in parts" in stamp for _, stamp in group.stamps))
        assert "diverged" not in group.logs()
        assert "Traceback" not in group.logs()

    options = {"source": kills.STAMPED_HISTORY, "is_cuttable": True, "compacts": True}
    kills.run(tmp_path, "abc", story, SECONDS, transport=transport, **options)


@pytest.mark.slow
def test_check_detects_a_result_that_changes_after_its_acknowledgement(tmp_path):
    async def story(group):
        place, _ = group.stamps[0]
        kills.edit(group, f"self.stamps[{place}] = stamp")
        await group.kill("a")
        await group.restart("a")
        await group.progress()

    with pytest.raises(AssertionError, match="has changed on member a"):
        kills.run(tmp_path, "a", story, source=kills.STAMPED_HISTORY)


@pytest.mark.slow
@pytest.mark.search
def test_demo_with_a_nondeterministic_class_keeps_all_receipts(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    size = ["--members", str(how_many(1, 3)), "--seconds", str(how_many(3, 12))]
    command = [*PROGRAM, "demo", "--nondeterministic", "--json", *size]
    process = run_process(command, capture_output=True, text=True, timeout=3 * PATIENCE)
    assert process.returncode == 0, process.stdout + process.stderr
    assert json.loads(process.stdout)["changed"] == 0
