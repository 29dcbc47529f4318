"""The classes of the manual and of the examples give the same results on both engines."""

import pytest

from tests.harness.processes import ROOT
from tests.machine.cells.both_engines import compare, definitions_in
from tests.support.documents import blocks, read
from tests.support.searches import how_many

SOURCES = {
    each.name: each.code
    for each in blocks()
    if each.language == "python" and "(Machine" in each.code and "    ...  #" not in each.code
}
SOURCES |= {
    path.stem: read(path)
    for path in sorted((ROOT / "examples").glob("*.py"))
    if "(Machine" in read(path)
}
for later in ("changing/version-2", "changing/version-4"):
    SOURCES[later] = f"{definitions_in(SOURCES['changing/version-1'])}\n{SOURCES[later]}"


@pytest.fixture
def on_cells():
    """The switch stays off here, since it would put the engine of live objects on cells."""


def test_manual_has_many_classes():
    assert len(SOURCES) > 20


@pytest.mark.search
@pytest.mark.slow
@pytest.mark.parametrize("name", SOURCES)
def test_random_calls_and_queries_give_the_same_results(name):
    assert compare(definitions_in(SOURCES[name]), seed=1, count=how_many(60, 1000))
