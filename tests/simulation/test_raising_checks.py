"""``check_state`` finds calls that raise half-way or escape an undo, and idle workloads."""

# ruff: noqa: RUF012

from dataclasses import dataclass

import pytest

from clusterconsensus import Machine, Refusal, Table
from clusterconsensus.simulation import OwnWorkload, check_state, draw, run


def meter(**options):
    class Meter(Machine, **options):
        balance: int = 0

        def settle(self, product: str, amount: int) -> None:
            if amount <= 0:
                raise Refusal("no amount")
            self.balance -= amount
            self.balance += {"search": 1}[product]

        def log_in(self) -> None:
            self.balance += 1
            raise Refusal("wrong password")

    return Meter


def check(kind, workload, changes=40):
    return check_state(lambda: kind(), workload, changes=changes)


def settle(rng):
    return ["settle", ["ocr" if rng.random() < 0.1 else "search", rng.randrange(-9, 4)], {}]


@pytest.mark.essential
def test_rare_exception_after_a_change_is_an_error_that_names_the_keyword():
    [finding] = check(meter(atomic_since=None), settle, changes=200)
    assert (finding.rule, finding.severity) == ("raising", "error")
    assert "KeyError" in finding.seen
    assert "atomic_since" in finding.advice
    assert not check(meter(), settle, changes=200).found


def test_refusal_after_a_change_and_some_invalid_calls_pass():
    calls = [["settle", ["search", 1], {}], ["settle", ["search", "x"], {}], ["log_in", [], {}]]
    findings = check(meter(atomic_since=None), lambda rng: rng.choice(calls))
    assert not findings.errors
    assert [each.severity for each in findings] == ["warning"]


@pytest.mark.parametrize(
    ("calls", "text"),
    [
        ([["settle", ["search", 1], {}], ["buy", [], {}]], "no call of buy was valid"),
        ([["settle", [], {}]], "no call of settle was valid"),
        ([["settle", "search", 1, 2]], "no call of this form was valid"),
        ([["settle", ["search", 0], {}]], "raised for all 40 changes"),
    ],
)
def test_workload_that_tests_nothing_of_a_method_is_an_error(calls, text):
    findings = check(meter(), lambda rng: rng.choice(calls))
    assert findings.errors
    assert text in findings.found[0].seen


@pytest.mark.slow
@pytest.mark.parametrize("atomic_since", [None, 1])
def test_states_of_a_run_show_whether_an_invariant_holds(atomic_since):
    kind = meter(atomic_since=atomic_since)
    states = []

    def make_state():
        states.append(kind())
        return states[-1]

    workload = OwnWorkload(
        make_state, lambda rng: ["settle", [rng.choice(["ocr", "search"]), 1], {}]
    )
    assert run(draw(1), workload=workload).violation is None
    assert all(each.balance == 0 for each in states) == bool(atomic_since)


@dataclass(frozen=True)
class Entry:
    cents: int


class Escaping(Machine, atomic_since=1):
    lists: Table[str, tuple[int, ...]] = {}
    entries: Table[str, Entry] = {}

    def in_tuple(self) -> None:
        self.lists.setdefault("a", []).append(1)

    def in_frozen(self) -> None:
        entry = self.entries.setdefault("a", Entry(0))
        object.__setattr__(entry, "cents", entry.cents + 1)


@pytest.mark.parametrize(("method", "attribute"), [("in_tuple", "lists"), ("in_frozen", "entries")])
def test_change_that_would_escape_the_undo_is_found_although_no_call_raises(method, attribute):
    [finding] = check(Escaping, lambda rng: [method, [], {}], changes=10)
    assert (finding.rule, finding.severity) == ("raising", "error")
    assert f"its change of {attribute} would be kept" in finding.seen
