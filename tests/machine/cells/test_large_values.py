"""The work and the log bytes of a call grow with its change, and not with the values it uses."""

import gc
from random import Random

import pytest

from clusterconsensus import DivergedError
from clusterconsensus.machine.cells.stored.deltas import delta_of, patched
from clusterconsensus.machine.cells.stored.store import CONSTANTS
from clusterconsensus.machine.cells.values import chunks, constants, reader, writer
from tests.machine.cells.kit import Members, check_invariants, class_of

App = class_of(
    """
    value: Any = None
    rows: Table[int, Any] = {}
    people: Table[int, Person] = {}
    declared: Sale | None = None
    by_name = Index(people, lambda person: computed.append(1) or person.name)
    """,
    """
    import bisect, heapq
    computed = []

    @dataclass(frozen=True, order=True)
    class Sale:
        number: int

    @dataclass
    class Person:
        name: str
    """,
)
SALES = "[Sale(2 * n) for n in range(3000)]"
NUMBERS = "{n: n % 3 for n in range(3000)}"

CHANGES = [
    (SALES, "self.value.append(Sale(n))"),
    (SALES, "self.value.pop(0)"),
    (SALES, "self.value[41 * n] = Sale(n)"),
    (SALES, "bisect.insort(self.value, Sale(81 * n))"),
    (SALES, "self.value = [*self.value, Sale(n)]"),
    (f"deque({SALES}, 3000)", "self.value.append(Sale(n))"),
    (f"tuple({SALES})", "self.value += (Sale(n),)"),
    (f"set({SALES})", "self.value.add(Sale(2 * n + 1))"),
    (NUMBERS, "self.value[41 * n] += 1"),
    (NUMBERS, "self.value[41 * n] = self.value.pop(41 * n)"),
    ("deque([0, 1, 1] * 1000, 3000)", "self.value.append(n % 2)"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("value", "change"), CHANGES)
def test_change_of_a_large_container_encodes_and_logs_little(value, change, monkeypatch):
    members = Members(App)
    members.run(f"self.value = {value}")
    encoded, sizes = [], []
    encode = writer.Writer._value_tree
    monkeypatch.setattr(
        writer.Writer, "_value_tree", lambda *each: encoded.append(1) or encode(*each)
    )
    for number in range(70):
        members.run(f"n = {number}\n{change}")
        sizes.append(len(members.last.writes))
    assert len(encoded) < 70 * 40
    assert sum(sizes) < 70 * 450 * (2 if value is NUMBERS else 1)  # a dict has two lanes
    members.run("len(self.value)")
    assert members.last.writes == b""
    check_invariants(members.follower)


@pytest.mark.essential
def test_append_to_a_large_list_decodes_no_earlier_chunk_and_logs_only_the_item(monkeypatch):
    members = Members(App)
    members.run(f"self.value = {SALES}")
    members.run("len(self.value)")
    monkeypatch.setattr(reader.Reader, "_load_constant", None)
    members.run("self.value.append(Sale(1))")
    assert len(members.last.writes) < 100


def test_equal_number_of_another_type_in_a_large_list_is_a_write():
    members = Members(App)
    members.run("self.value = [1] * 300")
    members.run("self.value[5] = 1.0; self.value[200] = True")
    assert [repr(members.follower.state.value[n]) for n in (4, 5, 200)] == ["1", "1.0", "True"]


def test_change_among_long_texts_logs_little():
    members = Members(App)
    members.run("self.value = [str(n).ljust(900, '.') for n in range(600)]")
    members.run("self.value[300] = 'new'")
    assert len(members.last.writes) < 500


def test_change_among_many_mutable_records_logs_little():
    members = Members(App)
    members.run("self.value = [Person(f'name {n}') for n in range(2000)]")
    members.run("del self.value[0]; self.value[900].name = 'a'; self.value.append(Person('b'))")
    assert len(members.last.writes) < 200


@pytest.mark.essential
@pytest.mark.parametrize("value", ["'x' * 10_000", "b'x' * 10_000", "Sale(tuple(range(3000)))"])
def test_large_immutable_value_is_stored_once_and_deleted_with_its_last_holder(value):
    members = Members(App)
    members.run(f"shared = {value}\nfor n in range(100): self.rows[n] = [n, shared]")
    assert len(members.last.writes) < 20_000
    members.run("self.rows[100] = [self.rows[0][1]]")
    assert len(members.last.writes) < 100
    members.run("for n in range(100): del self.rows[n]")
    assert members.run(f"result = self.rows[100] == [{value}]")
    members.run("self.rows.clear()")
    assert members.follower.replica.store[CONSTANTS].cells == {}


def test_decoded_constants_that_no_call_uses_are_dropped(monkeypatch):
    monkeypatch.setattr(constants, "MIN_SWEPT_BYTES", 10_000)
    members = Members(App, 1)
    members.run(f"self.value = tuple({SALES})\nfor n in range(100): self.rows[n] = f'{{n:2000}}'")
    members.run("len(self.value)")
    cache = members.master.replica.source.cache
    in_use = set(cache)
    for number in range(100):
        members.run(f"self.rows[-1] = len(self.value) + len(self.rows[{number}]) + {number}")
    assert in_use <= set(cache)
    assert len(cache) < len(in_use) + 50


@pytest.mark.essential
def test_clear_of_an_indexed_table_uses_no_row():
    members = Members(App)
    members.run("self.people.update({n: Person(str(n)) for n in range(500)}); computed.clear()")
    members.run("computed.clear(); self.people.clear(); self.people[1] = Person('ada')")
    assert len(members.last.writes) < 40
    assert members.run("result = len(computed), list(self.by_name())") == [2, [1]]


@pytest.mark.parametrize("seed", range(20))
def test_delta_restores_any_edit(seed):
    rng = Random(seed)
    old = rng.randbytes(rng.randrange(3000)) + bytes(rng.randrange(300))
    new = bytearray(old)
    for _ in range(rng.randrange(6)):
        start = rng.randint(0, len(new))
        new[start : start + rng.choice((0, 1, 500))] = rng.randbytes(rng.choice((0, 1, 50)))
    assert patched(old, delta_of(old, bytes(new))) == new


@pytest.mark.essential
def test_delta_for_a_corrupt_cell_is_refused_before_anything_changes():
    members = Members(App, 1)
    members.run("self.value = [str(n) * 20 for n in range(40)]")
    follower = members.start(App)
    members.all.remove(follower)
    cells = follower.replica.store["@"].cells
    cells["value"] = cells["value"].replace(b"777", b"778", 1)
    members.run("self.value.append(''); self.rows[1] = 1")
    digest = follower.digest
    with pytest.raises(DivergedError, match="corrupt"):
        follower.apply(members.last.writes)
    assert follower.digest == digest


@pytest.mark.parametrize("cls", ["dict", "OrderedDict", "Counter"])
@pytest.mark.parametrize("seed", [pytest.param(n, marks=pytest.mark.slow) for n in range(2)])
def test_large_dict_equals_a_plain_one_after_random_changes_and_failures(cls, seed, monkeypatch):
    monkeypatch.setattr(chunks, "MAX_SIMPLE_CHUNK", 128)
    rng = Random(seed)
    members = Members(App, 1)
    plain = {"d": dict.fromkeys(range(600), 0)}
    members.run(f"self.value = {cls}(dict.fromkeys(range(600), 0))")
    for _ in range(60):
        key = rng.randrange(700)
        code = rng.choice(
            [
                f"d[{key}] = {rng.choice(['1', '0.0', '[]'])}",
                f"d[{key}] = d.pop({key}, 2)",
                f"d.update({{n: 3 for n in range({key}, {key + 50}) if n not in d}})",
                "for _ in range(min(20, len(d))): d.popitem()",
            ]
        )
        with pytest.raises(ZeroDivisionError):
            members.run(f"self.value[{key}] = 'lost'; 1 / 0")
        exec(code, plain)
        members.run(f"d = self.value\n{code}")
        assert members.run("result = repr([*self.value.items()])") == repr([*plain["d"].items()])
        assert members.last.writes == b""
    check_invariants(members.master)


@pytest.mark.essential
def test_call_hashes_only_the_keys_of_the_changed_chunks_of_a_large_dict(monkeypatch):
    members = Members(App, 1)
    members.run("self.value = {Sale(n): Sale(n) for n in range(2400)}")
    members.run("self.value[Sale(700)] = None")
    sale = type(next(iter(members.master.state.value)))
    hashed = []
    monkeypatch.setattr(sale, "__hash__", lambda each: hashed.append(1) or hash((each.number,)))
    assert members.run("result = self.value[Sale(700)]") is None
    assert len(hashed) <= chunks.MAX_CHUNK + 1
    assert not any(each.watch for each in members.master.replica.source.cache.values())


@pytest.mark.essential
def test_working_objects_are_freed_without_the_collector():
    members = Members(App, 1)
    members.run("self.value = deque(range(2000))")
    gc.disable()
    try:
        members.run("import weakref; computed.append(weakref.ref(self.value))")
        assert members.run("result = computed.pop()() is None")
    finally:
        gc.enable()
