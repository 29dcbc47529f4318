"""A public method that raises changes nothing, also if another method catches the exception."""

# ruff: noqa: RUF012

import gc
import os
import random
import sys
import warnings
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from clusterconsensus import Context, Machine, Refusal, Table, outbox
from clusterconsensus.feature_levels import UNDO_LEVEL
from clusterconsensus.machine.atomic import advice, calls
from clusterconsensus.testing import with_context
from tests.harness.commands import process_output
from tests.harness.processes import ROOT
from tests.participant.helpers import cluster, run
from tests.system.cluster_lifecycle.releases import RELEASES, unpacked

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


def test_call_is_repeated_only_if_an_inner_call_fails(bank):
    bank.pay_all([("bob", 1)])
    with pytest.raises(KeyError):
        bank.pay_one("nobody")
    assert RUNS == ["pay_all", "pay_one", "pay_one"]


def test_repetition_gets_the_same_arguments_ids_and_random_numbers(bank):
    drawn = with_context(bank.drain)(["bob", "nobody"])
    assert drawn * 2 == RUNS
    assert bank.cents == {"ada": 99, "bob": 1}
    RUNS.clear()
    further = bank.drain(["nobody"])
    assert further * 2 == RUNS
    assert not {*further[0].split()} & {*" ".join(drawn).split()}, "a left-over context must go on"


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
def test_log_of_level_10_keeps_its_half_call_and_its_copy(tmp_path, tmp_path_factory):
    def books_after(source, preset):
        command = [sys.executable, "-c", PROGRAM, tmp_path, preset]
        return process_output(command, env=os.environ | {"PYTHONPATH": str(source)}).split()

    assert books_after(unpacked(RELEASES[10], tmp_path_factory), "1") == [b"70", b"1"]
    assert books_after(ROOT / "src", "2") == [b"70", b"1"]


class Queue(Machine):
    jobs: dict[int, int] = {}
    table: Table[int, int] = {}
    tags: set[int] = set()
    line: deque[int] = deque(range(5))
    groups: Table[int, dict[int, int]] = {0: {}}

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

    def requeue(self, name: str, key: int) -> None:
        rows = getattr(self, name)
        rows[key] = rows.pop(key)
        raise Refusal("busy")

    def take_within(self, name: str, key: int) -> None:
        self.drop(name, key)
        raise Refusal("busy")

    def drop(self, name: str, key: int) -> None:
        del getattr(self, name)[key]

    def tag(self) -> None:
        self.tags.update(range(1000, 1100))
        raise Refusal("busy")

    def try_tags(self) -> list[int]:
        self.tags.update((7, 8, 17, 26, 35))
        tried = []
        for each in self.tags:
            tried.append(each)
            with suppress(Refusal):
                self.tag()
        return sorted(tried)

    def untag(self, tag: int) -> None:
        self.tags.remove(tag)
        if tag % 2:
            raise Refusal("busy")

    def untag_all(self) -> None:
        for tag in list(self.tags):
            with suppress(Refusal):
                self.untag(tag)

    def shorten(self) -> None:
        self.line.popleft()
        raise Refusal("busy")

    def try_line(self) -> None:
        for _ in self.line:
            with suppress(Refusal):
                self.shorten()

    def take_from(self, group: int, key: int) -> None:
        self.groups[group].pop(key)
        raise Refusal("busy", [key])

    def try_new_group(self) -> list[list[int]]:
        own = self.groups[0] = dict.fromkeys(range(6), 0)
        del own[0], own[1]
        tried = []
        for key in own:
            try:
                self.take_from(0, key)
            except Refusal as error:
                error.args[1].append(0)
                tried.append(error.args[1])
        return tried

    def try_groups(self, groups: list[int]) -> None:
        RUNS.append("try_groups")
        for group in groups:
            with suppress(Refusal):
                self.take_from(group, 1)

    def draw(self) -> None:
        del self.jobs[0]
        raise Refusal(str(self.context.uuid()), self.context.random.random())

    def draw_around(self) -> list[object]:
        assert self.jobs  # a loop over it might be running
        try:
            self.draw()
        except Refusal as error:
            return [*error.args, str(self.context.uuid()), self.context.random.random()]
        return []

    def touch(self) -> None:
        for key in range(100, 200):
            self.jobs[key] = 0
            del self.jobs[key]
        raise Refusal("busy")

    def touch_all(self) -> list[int]:
        self.fill("jobs", 3)
        tried = []
        for key in self.jobs:
            tried.append(key)
            with suppress(Refusal):
                self.touch()
        return tried

    def take_all(self, keys: list[int], collects: bool = False) -> list[int]:
        RUNS.append("take_all")
        tried = []
        for key in [*keys] or self.jobs:
            if collects:
                gc.collect(0)
            tried.append(key)
            with suppress(Refusal):
                self.take("jobs", key)
        return tried

    def take_all_within(self, keys: list[int]) -> None:
        assert self.jobs
        with suppress(Refusal):
            self.take_all_and_fail(keys)

    def take_all_and_fail(self, keys: list[int]) -> None:
        self.take_all(keys)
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


@pytest.mark.parametrize("method", ["take", "split", "requeue", "take_within"])
@pytest.mark.parametrize("name", ["jobs", "table"])
def test_loop_skips_no_item_after_a_failed_inner_call_has_changed_the_keys(name, method):
    queue = Queue()
    queue.fill(name, 3)
    assert queue.try_all(name, method) == [*range(3, 10)]


@pytest.mark.essential
@pytest.mark.parametrize("method", ["take", "split", "requeue", "take_within"])
@pytest.mark.parametrize("name", ["jobs", "table"])
def test_loop_skips_no_item_after_its_own_call_has_added_and_removed_keys(name, method):
    assert Queue().try_all(name, method, removed=3) == [*range(3, 10)]


def test_loop_skips_no_item_after_a_failed_inner_call_has_removed_what_it_added():
    assert Queue().touch_all() == [*range(3, 10)]


def test_inner_call_that_is_not_run_again_still_uses_up_its_ids_and_random_numbers():
    queue = Queue()
    queue.fill("jobs", 0)
    assert len({*with_context(queue.draw_around)()}) == 4


def test_loop_over_a_set_that_a_failed_call_has_changed_fails_the_call():
    queue = Queue()
    with pytest.raises(RuntimeError, match="Set changed size during iteration"):
        queue.try_tags()
    assert not queue.tags


def test_loop_over_a_changed_set_fails_also_if_a_loop_over_a_dict_repeats_the_call():
    class Nested(Machine):
        tags: set[int] = {1}
        jobs: dict[int, int] = {1: 0}

        def remove(self, job: int, tag: int) -> None:
            del self.jobs[job]
            self.tags.remove(tag)
            raise KeyError(job)

        def remove_all(self) -> None:
            for job in self.jobs:
                for tag in self.tags:
                    with suppress(KeyError):
                        self.remove(job, tag)

    with pytest.raises(RuntimeError, match="Set changed size during iteration"):
        Nested().remove_all()


@pytest.mark.essential
def test_loop_over_a_copy_of_a_set_gets_the_outcome_of_each_item():
    for seed in range(30):
        tags = random.Random(seed).sample(range(10**6), 17)
        queue = Queue()
        queue.tags = set(tags)
        queue.untag_all()
        assert queue.tags == {tag for tag in tags if tag % 2}


@pytest.mark.essential
@pytest.mark.parametrize(
    ("method", "wrap", "runs"),
    [(Queue.take_all, list, 2), (Queue.take_all, iter, 1), (Queue.take_all_within, list, 2)],
)
def test_changed_keys_need_no_further_attempt_without_a_loop_over_them(method, wrap, runs):
    RUNS.clear()
    queue = Queue()
    queue.fill("jobs", 3)
    method(queue, wrap([3, 4, 5]))
    assert (len(RUNS), [*queue.jobs]) == (runs, [*range(3, 10)])
    assert gc.get_threshold()[0]


@pytest.mark.essential
@pytest.mark.parametrize("wrap", [list, iter])
@pytest.mark.parametrize("name", ["tags", "jobs"])
def test_iterator_of_another_thread_does_not_change_the_result(name, wrap, monkeypatch):
    monkeypatch.setattr(calls, "MAX_REPEATED_CALLS", 2)
    iterators = []

    class Observed(Machine):
        tags: set[int] = {*range(6)}
        jobs: dict[int, int] = dict.fromkeys(range(6), 0)

        def remove(self, key: int) -> None:
            self.tags.remove(key)
            del self.jobs[key]
            if key % 2:
                raise KeyError(key)

        def remove_all(self, keys: list[int]) -> None:
            for key in keys:
                iterators.append(reader.submit(iter, container).result())
                with suppress(KeyError):
                    self.remove(key)

    machine = Observed()
    container = getattr(machine, name)
    with ThreadPoolExecutor(1) as reader:
        machine.remove_all(wrap(range(6)))
    assert sorted(machine.tags) == [*machine.jobs] == [1, 3, 5]


def test_iterator_from_before_the_call_is_no_loop():
    queue = Queue()
    queue.tags = {1, 3}
    gc.collect(0)
    left_over = iter(queue.tags)
    queue.untag_all()
    assert {*left_over} == queue.tags == {1, 3}


@pytest.mark.slow
def test_loop_is_found_after_a_garbage_collection():
    queue = Queue()
    queue.fill("jobs", 7)
    assert queue.take_all([], collects=True) == [7, 8, 9]


def test_loop_over_a_deque_that_a_failed_call_has_changed_fails_the_call():
    with pytest.raises(RuntimeError, match="deque mutated"):
        Queue().try_line()


def test_loop_over_a_new_item_of_a_table_gets_each_key_with_an_unchanged_exception():
    assert Queue().try_new_group() == [[2, 0], [3, 0], [4, 0], [5, 0]]


def test_keys_of_items_that_only_failed_calls_have_used_need_no_further_attempt():
    RUNS.clear()
    queue = Queue()
    queue.groups = {group: {1: 1} for group in range(5)}
    queue.try_groups([*range(5)])
    assert len(RUNS) == 2
    assert queue.groups == {group: {1: 1} for group in range(5)}


def test_advice_for_a_batch_with_many_failures_names_the_inner_calls(monkeypatch):
    monkeypatch.setattr(advice, "SLOW_COST", 1_000)

    class Groups(Queue):
        """It has had no warning yet."""

    queue = Groups()
    queue.groups = {group: {1: 1} for group in range(100)}
    with pytest.warns(UserWarning, match="groups again for 100 inner calls.*return its failure"):
        queue.try_groups([*range(100)])


def test_rows_that_a_batch_has_added_cause_no_advice(monkeypatch):
    monkeypatch.setattr(advice, "SLOW_COST", 1_000)

    class Pairs(Machine):
        rows: Table[int, tuple[int, int]] = {}

        def add(self, key: int) -> None:
            self.rows[key] = (key, 1 // (key % 2))

        def add_all(self) -> None:
            for key in range(400):
                with suppress(ZeroDivisionError):
                    self.add(key)

    with warnings.catch_warnings(record=True, action="always") as caught:
        Pairs().add_all()
    assert not caught


@pytest.mark.parametrize("keys", [iter(()), []])
def test_loop_fails_in_a_call_that_cannot_be_repeated_further(keys, monkeypatch):
    monkeypatch.setattr(calls, "MAX_REPEATED_CALLS", 20)
    queue = Queue()
    queue.fill("jobs", 0)
    with pytest.raises(RuntimeError, match="dictionary changed size during iteration"):
        queue.take_all(keys)
    assert [*queue.jobs] == [*range(10)]


def test_loop_over_a_copy_may_follow_a_removal():
    queue = Queue()
    queue.fill("jobs", 0)
    queue.take_some()
    assert [*queue.jobs] == [*range(1, 10)]
