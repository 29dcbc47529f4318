"""``replay`` judges the edits of enums, named tuples and attrs records."""

import pytest

from tests.cli.replay_helpers import Project

SHOP = """
import attrs, enum, typing
from clusterconsensus import Machine

%s

class Shop(Machine, version=«1|2»):
    held: list[Held] = []

    def add(self) -> Held:
        self.held.append(%s)
        return self.held[-1]
"""
EDITS = {
    "enum": ("Held = enum.Enum('Plan', 'FREE «|STARTER» PRO')", "Held(2)"),
    "tuple": ("class Held(typing.NamedTuple):\n cents: int\n «|tax: int = 0»", "Held(1)"),
    "attrs": ("@attrs.frozen\nclass Held:\n to: str\n by: str\n «|at: int = 0»", "Held('a', 'b')"),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "status", "text"),
    [("enum", 1, "Plan.PRO would be read as"), ("tuple", 1, "the result"), ("attrs", 0, "EQUAL")],
)
def test_verdict_on_an_edit_of_a_returned_type(tmp_path, capsys, monkeypatch, name, status, text):
    project = Project(tmp_path, capsys, monkeypatch)
    project.write(SHOP % EDITS[name])
    project.log([["add", [], {}]])
    found, output, _ = project.run()
    assert (found, text in output) == (status, True), output
