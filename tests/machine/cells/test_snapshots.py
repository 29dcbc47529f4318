"""A snapshot is the state at its first step, and a digest covers all of the state."""

import io
from random import Random

import pytest

from clusterconsensus import SnapshotError
from clusterconsensus.machine.cells.engine import Engine
from tests.machine.cells.kit import Members, check_invariants, class_of

App = class_of(
    """
    rows: Table[Any, Any] = {}
    items: list[Any] = []
    color: Color = Color.RED
    by_text = Index(rows, lambda row: repr(row))
    """,
    "class Color(Enum):\n    RED = 1",
)
FILL = "self.items = list(range(300)); self.rows.update({1: [[]] * 2, (2, Color.RED): 'x' * 2000})"


@pytest.mark.essential
def test_snapshot_has_the_state_from_before_later_calls():
    members = Members(App, 1)
    members.run(FILL)
    engine = members.master
    before = engine.digest, engine.read(lambda app: repr(vars(app)))
    chunks = engine.snapshot()
    members.run("self.items[5] = 0; self.rows[1][0].append(1); del self.rows[2, Color.RED]")
    members.run("self.rows.clear()")
    restored = Engine(App())
    restored.install(io.BytesIO(b"".join(chunks)))
    assert (restored.digest, restored.read(lambda app: repr(vars(app)))) == before
    assert list(restored.state.by_text()) == [(2, type(restored.state.color).RED), 1]
    check_invariants(restored)


@pytest.mark.essential
def test_digests_differ_by_values_keys_and_their_order():
    programs = [
        "self.rows.update(a=1, b=2)",
        "self.rows.update(b=2, a=1)",
        "self.rows.update(a=2, b=1)",
        "self.rows.update(a=1, c=2)",
        "self.rows.update(a=1.0, b=2)",
        "self.items = list(range(600))",
        "self.items = [*range(300, 600), *range(300)]",
        "self.items = [[], []]",
        "self.items = [[]] * 2",
    ]
    digests = set()
    for program in programs:
        members = Members(App)
        members.run(program)
        digests.add(members.follower.digest)
    assert len(digests) == len(programs)


def test_snapshot_with_rows_out_of_order_is_refused():
    members = Members(App, 1)
    members.run("self.rows.update(a=1, b=2)")
    cells = members.master.replica.store["rows"].cells
    cells["a"] = cells.pop("a")
    with pytest.raises(SnapshotError, match="out of order"):
        Engine(App()).install(io.BytesIO(b"".join(members.master.snapshot())))


@pytest.mark.parametrize("seed", range(10))
def test_corrupt_snapshot_is_refused_and_changes_nothing(seed):
    rng = Random(seed)
    members = Members(App, 1)
    members.run(FILL.replace("2000", "1100").replace("300", "70"))
    data = b"".join(members.master.snapshot())
    expected = members.master.read(lambda app: repr(vars(app)))
    engine = Engine(App())
    engine.install(io.BytesIO(data))
    for _ in range(15):
        position = rng.choice((rng.randrange(len(data)), -rng.randrange(1, 80), rng.randrange(80)))
        corrupt = bytearray(data[:position] if rng.random() < 0.2 else data)
        if len(corrupt) == len(data):
            corrupt[position] ^= 1 << rng.randrange(8)
        with pytest.raises(SnapshotError):
            engine.install(io.BytesIO(corrupt))
        assert engine.read(lambda app: repr(vars(app))) == expected
