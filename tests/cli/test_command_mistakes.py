"""``lock`` and ``once`` reject a mistaken command before they contact the cluster."""

import sys

import pytest

from clusterconsensus.cli.main import main


@pytest.fixture(autouse=True)
def no_cluster(monkeypatch):
    for name in ("lock", "once"):
        monkeypatch.setattr(f"clusterconsensus.cli.commands.{name}.run_with_store", lambda *_: 0)


@pytest.mark.parametrize("command", [["lock"], ["once", "--every", "1h"]])
def test_program_is_not_taken_for_a_missing_name(command, capsys):
    with pytest.raises(SystemExit, match="2"):
        main([*command, "--", sys.executable, "true"])
    assert "needs a name" in capsys.readouterr().err
    assert main([*command, "true", "--", "true", "true"]) == 0
    assert main([*command, "--", "-name", "true"]) == 0


def test_once_claims_no_period_for_a_command_that_cannot_start(tmp_path):
    script = tmp_path / "backup.sh"
    arguments = ["once", "backup", "--every", "1d", "--", str(script)]
    assert main(arguments) == 127
    script.touch()
    assert main(arguments) == 126
    script.chmod(0o700)
    assert main(arguments) == 0
