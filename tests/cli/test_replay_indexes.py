"""``replay`` refuses the edits of an index that need a version."""

import pytest

from tests.cli.replay_helpers import Project

pytestmark = pytest.mark.slow

USERS = """
from clusterconsensus import Index, Machine, Table

class Shop(Machine, version=«1|2»):
    emails: Table[int, str] = {}
    %s

    def add(self, number: int, email: str) -> None:
        self.emails[number] = email
"""
UNIQUE = "by_email = Index(emails, lambda email: email.lower(), unique=True"
EDITS = {
    "added": (f"«|{UNIQUE}, since_version=2)»", ""),
    "retired": (f"{UNIQUE}«|, until_version=2»)", ""),
    "added without its version": (f"«|{UNIQUE})»", "unique=True, since_version=2)"),
    "removed": (f"«{UNIQUE})|»", "unique=True, until_version=2)"),
    "edited": (UNIQUE.replace("lower", "«lower|casefold»") + ")", "had another key function"),
}


@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize("edit", EDITS)
def test_edit_of_an_index_needs_its_version(tmp_path, capsys, monkeypatch, edit, has_snapshot):
    line, refusal = EDITS[edit]
    project = Project(tmp_path, capsys, monkeypatch)
    project.write(USERS % line)
    project.log([["add", [1, "ada"], {}], ["add", [2, "bob"], {}]], snapshot_on_close=has_snapshot)
    status, output, _ = project.run()
    assert status == bool(refusal), output
    assert not refusal or ("by_email" in output and refusal in " ".join(output.split()))
