"""A public method that raises changes nothing, also if another method catches the exception."""

# ruff: noqa: RUF012

import os
import sys
from contextlib import suppress

import pytest

from clusterconsensus import Context, Machine, Refusal, Table, outbox
from clusterconsensus.feature_levels import UNDO_LEVEL
from clusterconsensus.testing import with_context
from tests.harness.commands import process_output
from tests.harness.processes import ROOT
from tests.participant.helpers import cluster, run
from tests.system.cluster_lifecycle.releases import PREVIOUS, unpacked

RUNS = []
BILLS = [("bob", 10), ("nobody", 30), ("bob", 5)]


class Bank(Machine):
    cents: Table[str, int] = {"ada": 100, "bob": 0}
    notes: list[str] = []
    unsent: dict[str, list[str]] = {"a": ["x"], "b": ["y"]}

    def transfer(self, target: str, cents: int) -> None:
        self.cents["ada"] -= cents
        self.cents[target] += cents

    def pay_all(self, bills: list[tuple[str, int]]) -> list[str]:
        RUNS.append("pay_all")
        unknown = []
        for target, cents in bills:
            self.notes.append(target)
            try:
                self.transfer(target, cents)
            except KeyError:
                unknown.append(target)
        return unknown

    def pay_one(self, target: str) -> None:
        RUNS.append("pay_one")
        self.transfer(target, 1)

    def drain(self, targets: list[str]) -> list[str]:
        drawn = []
        while targets:
            drawn.append(f"{self.context.uuid()} {self.context.random.random()}")
            RUNS.append(drawn[-1])
            with suppress(KeyError):
                self.transfer(targets.pop(), 1)
        return drawn

    def pay_unless_broken(self, target: str) -> None:
        try:
            self.transfer(target, 1)
        except KeyError:
            if sum(self.cents.values()) != 100:
                raise

    def pay_by_helper(self, target: str) -> None:
        Bank.pay_unless_broken.__wrapped__(self, target)

    def pay_by_apply(self, target: str) -> None:
        with suppress(KeyError):
            self.apply(["transfer", [target, 1], {}], self.context)

    @outbox("unsent")
    def sent(self, key: str, lines: list[str], fails: bool) -> None:
        self.notes.append(f"{key} leaves {len(self.unsent)}")
        if fails:
            raise Refusal("bounced")

    def report(self, results: dict[str, bool]) -> None:
        for key, fails in results.items():
            with suppress(Refusal):
                self.sent(key, Bank.unsent[key], fails)


@pytest.fixture
def bank():
    RUNS.clear()
    return Bank()


@pytest.mark.essential
def test_batch_on_a_member_keeps_the_money_of_a_failed_transfer(tmp_path, bank):
    async def main():
        async with cluster(tmp_path) as members:
            await members.form("a", state=bank)
            assert await members["a"].call(Bank.pay_all, BILLS) == ["nobody"]
            seen = await members["a"].read(lambda state: (state.cents, state.notes))
            assert seen == ({"ada": 85, "bob": 15}, ["bob", "nobody", "bob"])

    run(main())


@pytest.mark.parametrize("wrap", [list, iter])
def test_direct_batch_keeps_the_money_also_if_its_argument_can_be_read_only_once(bank, wrap):
    assert bank.pay_all(wrap(BILLS)) == ["nobody"]
    assert bank.cents == {"ada": 85, "bob": 15}


def test_logged_batch_of_an_earlier_level_keeps_its_effect(bank):
    bank.apply(["pay_all", [BILLS], {}], Context(1, 0, 0.0, 1, level=UNDO_LEVEL - 1))
    assert bank.cents == {"ada": 55, "bob": 15}


def test_call_runs_once_if_it_catches_nothing(bank):
    bank.pay_all([("bob", 1)])
    with pytest.raises(KeyError):
        bank.pay_one("nobody")
    assert RUNS == ["pay_all", "pay_one"]


def test_repetition_gets_the_same_arguments_ids_and_random_numbers(bank):
    drawn = with_context(bank.drain)(["bob", "nobody"])
    assert drawn * 2 == RUNS
    assert bank.cents == {"ada": 99, "bob": 1}
    assert not {*bank.drain(["nobody"])} & {*drawn}, "a context that is left over must go on"


@pytest.mark.parametrize("method", [Bank.pay_unless_broken, Bank.pay_by_helper])
def test_handler_that_may_raise_again_sees_no_half_call(bank, method):
    method(bank, "nobody")
    assert bank.cents == {"ada": 100, "bob": 0}


def test_call_through_apply_is_undone(bank):
    with_context(bank.pay_by_apply)("nobody")
    assert bank.cents == {"ada": 100, "bob": 0}


def test_outbox_keeps_only_the_item_of_the_failed_inner_call(bank):
    bank.report({"a": True, "b": False})
    assert (bank.unsent, bank.notes) == ({"a": ["x"]}, ["b leaves 1"])


PROGRAM = """
import contextlib, sys
from clusterconsensus import ApplyError, Machine, Settings, Table, sync

class Bank(Machine, atomic_since=1):
    cents: Table[str, int] = {"ada": 100}
    presets: Table[int, dict[str, int]] = {1: {"tea": 1}, 2: {"tea": 2}}
    fees: Table[str, int] = {}

    def transfer(self) -> None:
        self.cents["ada"] -= 30
        self.cents["nobody"] += 30

    def pay_all(self) -> None:
        with contextlib.suppress(KeyError):
            self.transfer()

    def activate(self, number: int) -> None:
        self.fees = self.presets[number]

options = {"members": {"a": "127.0.0.1:0"}, "settings": Settings(snapshot_on_close=False)}
options["directory"] = sys.argv[1]
with sync.Participant(cluster="c", member="a", state=Bank(), **options) as bank:
    bank.call(Bank.pay_all, timeout=60)
    with contextlib.suppress(ApplyError):
        bank.call(Bank.activate, int(sys.argv[2]), timeout=60)
    print(*bank.read(lambda state: (state.cents["ada"], state.fees["tea"])))
"""


@pytest.mark.slow
@pytest.mark.needs("git")
def test_log_of_the_last_release_keeps_its_half_call_and_its_copy(tmp_path, tmp_path_factory):
    def books_after(source, preset):
        command = [sys.executable, "-c", PROGRAM, tmp_path, preset]
        return process_output(command, env=os.environ | {"PYTHONPATH": str(source)}).split()

    assert books_after(unpacked(PREVIOUS.commit, tmp_path_factory), "1") == [b"70", b"1"]
    assert books_after(ROOT / "src", "2") == [b"70", b"1"]


class Queue(Machine):
    jobs: dict[int, int] = {}
    table: Table[int, int] = {}

    def fill(self, name: str, removed: int) -> None:
        rows = getattr(self, name)
        rows.update(dict.fromkeys(range(10), 0))
        for key in range(removed):
            del rows[key]

    def take(self, name: str, key: int) -> None:
        del getattr(self, name)[key]
        raise Refusal("busy")

    def split(self, name: str, key: int) -> None:
        getattr(self, name).update(dict.fromkeys(range(100, 200), 0))
        raise Refusal("busy")

    def try_all(self, name: str, method: str, removed: int = 0) -> list[int]:
        if removed:
            self.fill(name, removed)
        tried = []
        for key in getattr(self, name):
            tried.append(key)
            with suppress(Refusal):
                getattr(self, method)(name, key)
        return tried

    def take_some(self) -> None:
        del self.jobs[0]
        for key in list(self.jobs):
            with suppress(Refusal):
                self.take("jobs", key)


@pytest.mark.parametrize("method", ["take", "split"])
@pytest.mark.parametrize("name", ["jobs", "table"])
def test_loop_skips_no_item_after_a_failed_inner_call_has_changed_the_keys(name, method):
    queue = Queue()
    queue.fill(name, 3)
    assert queue.try_all(name, method) == [*range(3, 10)]


@pytest.mark.parametrize("method", ["take", "split"])
def test_loop_skips_no_item_that_its_own_call_has_added_to_a_table(method):
    assert Queue().try_all("table", method, removed=3) == [*range(3, 10)]


@pytest.mark.essential
@pytest.mark.parametrize("method", ["take", "split"])
def test_loop_that_would_lose_its_position_fails_the_call(method):
    queue = Queue()
    queue.fill("jobs", 0)
    with pytest.raises(RuntimeError, match="loop over a copy"):
        queue.try_all("jobs", method, removed=3)
    assert [*queue.jobs] == [*range(10)]


def test_loop_over_a_copy_may_follow_a_removal():
    queue = Queue()
    queue.fill("jobs", 0)
    queue.take_some()
    assert [*queue.jobs] == [*range(1, 10)]
