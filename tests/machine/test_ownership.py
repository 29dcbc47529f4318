"""A running member's machine refuses changes outside ``call``, and serves reads as before."""

import asyncio
import contextlib
import copy
import functools
import gc
import heapq
import inspect
import io
import math
import os
import pickle
import signal
import sys
import threading
import weakref
from collections import Counter, OrderedDict, deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from random import Random
from typing import Any, get_type_hints

import msgspec
import pytest
from pydantic import BaseModel

from clusterconsensus import InvalidChangeError, Machine, SettingsError
from clusterconsensus.machine import call
from clusterconsensus.machine.protection import ownership, shallow_copy, time_budget, write_access
from clusterconsensus.machine.protection.ownership import Ownership
from tests.harness.commands import process_output, run_process
from tests.harness.forks import Fork
from tests.harness.waiting import until
from tests.machine.helpers import NOW, exact, holding, untyped
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.releases import releases_from, unpacked


@dataclass
class Order:
    paid: int = 0
    notes: list[str] = field(default_factory=list)

    @property
    def label(self):
        return [self.paid]


class Tagging:
    def tag(self, name: str) -> None:
        self.tags.add(name)


class Base(Machine):
    due: list[int] = [1, 5]  # noqa: RUF012

    def plan(self, day: int) -> None:
        heapq.heappush(self.due, day)


class Till(Tagging, Base, atomic_since=None):  # it has a cached property
    sold: int = 0
    orders: list[Order] = [Order()]  # noqa: RUF012
    tags: set[str] = {"old"}  # noqa: RUF012

    def sell(self, count: int = 1) -> int:
        """Sell some items."""
        self.sold += count
        return self.sold

    def order(self, paid: int = 0) -> None:
        self.orders.append(Order(paid))

    def pay(self) -> None:
        self.orders[0].paid += 1

    def order_and_sell(self) -> None:
        self.order()
        self.sell()

    def run(self, function):
        return function(self)

    def first(self) -> Order:
        return self.orders[0]

    def each(self):
        yield from self.orders

    async def count(self):
        return len(self.orders)

    @functools.cached_property
    def cached(self):
        return [self.sold]

    @staticmethod
    def fee(cents):
        return cents // 10

    @classmethod
    def title(cls):
        return cls.__name__


@pytest.fixture
def till():
    return Till()


@pytest.fixture
def owner(till):
    made = Ownership(till)
    yield made
    made.release()


def refused():
    return pytest.raises(InvalidChangeError, match=r"outside call.*participant\.call\(")


def exhaust(owner):
    owner.budget.available_at = math.inf


def in_thread(function, *args):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args).result(PATIENCE)


CHANGES = {
    "assignment": lambda till: setattr(till, "sold", 5),
    "new attribute": lambda till: setattr(till, "sodl", 5),
    "deletion": lambda till: delattr(till, "sold"),
    "assigning method": lambda till: till.sell(1),
    "append": lambda till: till.order(),
    "through the class": Till.order,
    "field": lambda till: till.pay(),
    "append, then assignment": lambda till: till.order_and_sell(),
    "inherited": lambda till: till.plan(0),
    "mixin": lambda till: till.tag("new"),
    "append, then error": lambda till: till.run(lambda s: (s.due.append(1), 1 / 0)),
    "instance dict": lambda till: till.run(lambda s: vars(s).update(sold=1)),
    "apply": lambda till: till.apply(["order", [], {}], NOW),
    "install": lambda till: till.install(io.BytesIO(b"\x81\xa4sold\x07")),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("way", ["direct", "thread", "query"])
def test_change_outside_call_is_refused_and_has_no_effect(till, owner, change, way):
    first = till.orders[0]
    for _ in range(2):
        with refused():
            {
                "direct": lambda: change(till),
                "thread": lambda: in_thread(change, till),
                "query": lambda: owner.run_query(change),
            }[way]()
    assert vars(till) == vars(Till())
    assert till.orders[0] is first


class Line(msgspec.Struct):
    count: int = 0


@dataclass(slots=True)
class Slot:
    held: Any = None
    late: int = field(init=False)


class Model(BaseModel, extra="allow", validate_assignment=True):
    count: int = 0


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ({"a": 1, "b": 2}, lambda x: x.update(a=x.pop("a"))),
        ({"a": 1}, lambda x: x.update(a=True)),
        ([[1], [2]], lambda x: x[0].append(x[1].pop())),
        ([2, 1], list.sort),
        ([{1}, {2}], lambda x: x[1].symmetric_difference_update({2, 3})),
        (OrderedDict(a=1, b=2), lambda x: x.move_to_end("a")),
        (Counter("aab"), lambda x: x.update("c")),
        (deque([1, 2], maxlen=2), lambda x: x.append(3)),
        (bytearray(b"ab"), bytearray.reverse),
        ((1, [None, "a", ([],)]), lambda x: x[1][2][0].append(1)),
        ([Line(), Slot()], lambda x: setattr(x[0], "count", 1)),
        (Slot(), lambda x: setattr(x, "late", 1)),
        (Slot(), lambda x: delattr(x, "held")),
        (Model(), lambda x: setattr(x, "count", 1)),
        (Model(), lambda x: setattr(x, "extra", 1)),
    ],
)
def test_change_of_each_kind_of_object_is_undone(value, change):
    machine = holding(Any, copy.deepcopy(value))
    with refused():
        Ownership(machine).run_query(lambda state: change(state.value))
    assert pickle.dumps(machine.value) == pickle.dumps(copy.deepcopy(value))


@pytest.mark.slow
def test_random_changes_are_undone_exactly():
    for seed in range(100):
        rng, made = Random(seed), []
        root = [untyped(rng, made) for _ in range(5)]
        machine, before = holding(Any, root), exact(root, {})
        mutable = [root, *(each for each in made if type(each) is not tuple)]

        def change(_, rng=rng, mutable=mutable):
            for each in rng.choices(mutable, k=3):
                each.clear()
            mutable[0].append(mutable[0])

        with refused():
            Ownership(machine).run_query(change)
        assert exact(root, {}) == before, seed


def test_interrupt_is_raised_after_the_change_is_undone(till, owner):
    def interrupted(state):
        state.due.clear()
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        owner.run_query(interrupted)
    assert till.due == [1, 5]


def test_reads_run_once_and_return_real_objects(till, owner):
    seen = []
    assert till.run(seen.append) is owner.run_query(seen.append) is None
    assert list(map(id, seen)) == [id(till)] * 2
    assert till.first() is owner.run_query(Till.first) is till.orders[0]
    assert owner.run_query(lambda s: s.cached + s.first().label) == [0, 0]
    assert list(owner.run_query(Till.each)) == till.orders
    assert asyncio.run(owner.run_query(lambda s: s.count())) == 1
    assert (till.fee(20), till.title(), Till.first(self=till)) == (2, "Till", Order())
    assert till.snapshot() == Till().snapshot()
    with pytest.raises(IndexError):
        owner.run_query(lambda s: s.orders[1])


@pytest.mark.slow
def test_read_of_computed_field_or_cycle_is_not_refused():
    @dataclass
    class Computed:
        items: list = field(default=property(lambda _: []), init=False)

        def __init__(self):
            pass

    cycle = [Computed()]
    cycle += [cycle, cycle]
    machine = holding(Any, cycle)
    assert Ownership(machine).run_query(lambda s: s.value[0].items) == []


def test_set_that_was_only_reordered_is_not_refused():
    def grow_and_shrink(state):
        state.value.update(range(100, 200))
        state.value.difference_update(range(100, 200))
        return list(state.value)

    machine = holding(set[int], {1, 8})
    before = list(machine.value)
    assert Ownership(machine).run_query(grow_and_shrink) != before


def test_only_the_entering_thread_may_change_the_machine(till, owner):
    with owner:
        with owner:
            till.apply(["order_and_sell", [], {}], NOW)
        till.tag("new")
        with refused():
            in_thread(till.sell)
    assert (till.sold, len(till.orders), till.tags) == (1, 2, {"old", "new"})
    with refused():
        till.sell()


def test_copies_and_released_machines_are_free(till, owner):
    for free in (Till(), copy.deepcopy(till), pickle.loads(pickle.dumps(till))):
        free.order_and_sell()
        free.tag("new")
    owner.release()
    owner.run_query(Till.order_and_sell)
    assert till.sold == 1
    second = Ownership(till)
    owner.release()
    with refused():
        till.sell()
    second.release()


def test_machine_with_an_owner_gets_no_second_one(till, owner):
    with pytest.raises(SettingsError, match="its own instance"):
        Ownership(till)


def test_machine_that_was_never_released_is_freed():
    till = Till()
    references = [weakref.ref(till), weakref.ref(Ownership(till))]
    del till
    gc.collect()
    assert [each() for each in references] == [None, None]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_may_change_its_machine(till, owner):
    def sell():
        till.order_and_sell()
        return till.sold + 10

    with Fork(sell) as child:
        assert child.wait() == 11


def test_without_budget_only_new_and_caught_functions_are_checked(till, owner, monkeypatch):
    def append_if(state, *, wanted):
        if wanted:
            state.due.append(9)

    monkeypatch.setattr(time_budget.TimeBudget, "spend", lambda *_: None)
    exhaust(owner)
    for _ in range(2):
        with refused():
            till.order()
    owner.run_query(functools.partial(append_if, wanted=False))
    owner.run_query(functools.partial(append_if, wanted=True))
    assert till.due == [1, 5, 9]
    till.run(id)
    with refused():
        till.run(Till.sell)
    till.run(id)
    with refused():
        till.run(lambda s: s.due.clear())


def test_function_that_passed_is_checked_again_within_the_budget(till, owner):
    till.run(id)
    with refused():
        till.run(lambda s: s.due.clear())


def test_checks_use_up_the_budget(till, owner, monkeypatch):
    copies, clock = [], iter(range(1_000))
    monkeypatch.setattr(ownership, "thread_time", lambda: next(clock))
    monkeypatch.setattr(ownership, "ShallowCopy", lambda machine, **_: copies.append(machine))
    for _ in range(10):
        owner.run_query(lambda s: s.sold)
    assert len(copies) == 1


def test_budget_allows_a_burst_and_then_a_share(monkeypatch):
    budget, spent = time_budget.TimeBudget(), 0.0
    for millisecond in range(20_000):
        monkeypatch.setattr(time_budget, "monotonic", lambda now=millisecond / 1_000: now)
        if budget.is_available():
            budget.spend(0.001)
            spent += 0.001
    assert spent == pytest.approx(0.1 + 0.2, abs=0.005)


def test_small_attribute_is_checked_beside_a_large_one(till, owner, monkeypatch):
    monkeypatch.setattr(shallow_copy, "MAX_COST", 1_000)
    with owner:
        till.due = list(range(5_000))
        till.orders *= 500
    for change in (Till.pay, Till.order, lambda s: s.tags.clear()):
        with refused():
            owner.run_query(change)
    owner.run_query(lambda s: s.due.clear())
    assert not till.due


def test_check_that_waits_for_a_writer_is_cancelled(till, owner):
    def write():
        with owner:
            till.order_and_sell()

    owner.run_query(lambda _: in_thread(write))
    owner.run_query(lambda _: write())
    assert (till.sold, len(till.orders)) == (2, 3)


def test_change_after_a_release_during_a_check_stays(till, owner):
    owner.run_query(lambda _: (owner.release(), in_thread(till.order_and_sell)))
    assert till.sold == 1


def test_waiting_check_stays_behind_a_writer_that_enters_again(owner):
    check = write_access.Check()
    with owner:
        owner.queue.append(check)
        with owner:
            pass
        assert owner.queue[0] is not check
    assert owner.queue == [check]


def test_writer_stops_a_restoration_that_waits_for_it(monkeypatch):
    monkeypatch.setattr(write_access, "RESTORE_WAIT_SECONDS", 0.001)
    check, restored = write_access.Check(), []
    check.restore([lambda: in_thread(check.cancel), lambda: restored.append(1)])
    assert not restored


def test_read_during_a_long_write_runs_unchecked(till, owner):
    reading, written = threading.Event(), threading.Event()

    def read(state):
        reading.set()
        assert written.wait(PATIENCE)
        return len(state.orders)

    with ThreadPoolExecutor(1) as pool, owner:
        result = pool.submit(till.run, read)
        assert reading.wait(PATIENCE)
        till.order()
        written.set()
        assert result.result(PATIENCE) == 2


@pytest.mark.slow
def test_concurrent_checks_undo_only_their_own_changes(till, owner, monkeypatch):
    for name in ("CHECK_WAIT_SECONDS", "WRITER_WAIT_SECONDS"):
        monkeypatch.setattr(write_access, name, PATIENCE)
    monkeypatch.setattr(time_budget.TimeBudget, "spend", lambda *_: None)

    def misuse():
        for _ in range(200):
            till.first()
            with refused():
                till.plan(0)

    interval, count = sys.getswitchinterval(), 0
    sys.setswitchinterval(1e-5)
    try:
        with ThreadPoolExecutor(2) as pool:
            results = [pool.submit(misuse) for _ in range(2)]
            while not all(each.done() for each in results):
                with owner:
                    count += 1
                    till.due[1] += 1
    finally:
        sys.setswitchinterval(interval)
    assert [each.result() for each in results] == [None, None]
    assert till.due == [1, 5 + count]


def catch(function, *args):
    with refused():
        function(*args)


@pytest.mark.parametrize("caught_in_read", [False, True])
def test_caught_method_does_not_run_during_a_write(till, owner, monkeypatch, caught_in_read):
    monkeypatch.setattr(ownership, "CAUGHT_WAIT_SECONDS", 0)
    catch(owner.run_query, Till.order) if caught_in_read else catch(till.order)
    exhaust(owner)
    with owner:
        catch(in_thread, till.order)
        assert in_thread(till.first) == Order()
    assert len(till.orders) == 1


def test_writer_waits_until_the_change_of_a_caught_method_is_undone(till, owner):
    def write():
        with owner:
            till.plan(9)

    def change_slowly(state):
        state.due.clear()
        pool.submit(write)
        until(lambda: owner.own_check().is_cancelled)

    catch(till.run, Till.order)
    with ThreadPoolExecutor(1) as pool:
        catch(in_thread, till.run, change_slowly)
    assert till.due == [1, 5, 9]


def test_caught_method_that_outlasts_the_wait_raises_and_keeps_the_write(till, owner, monkeypatch):
    def write():
        with owner:
            till.plan(9)

    monkeypatch.setattr(write_access, "RESTORE_WAIT_SECONDS", 0.001)
    catch(till.run, Till.order)
    catch(till.run, lambda _: in_thread(write))
    assert till.due == [1, 5, 9]


def test_reader_that_was_caught_for_the_change_of_another_thread_still_runs(
    till, owner, monkeypatch
):
    monkeypatch.setattr(ownership, "CAUGHT_RUN_SECONDS", math.inf)
    catch(till.run, lambda state: in_thread(state.due.clear))
    for _ in range(3):
        assert in_thread(till.run, lambda state: state.run(Till.first)) == Order()
    assert not owner.queue


@pytest.mark.parametrize("is_slow", [False, True])
def test_method_that_is_caught_again_or_slow_runs_only_in_the_loop(
    till, owner, monkeypatch, is_slow
):
    catch(till.run, Till.order)
    if is_slow:
        monkeypatch.setattr(ownership, "CAUGHT_RUN_SECONDS", -1)
        till.run(id)
    else:
        catch(till.run, Till.order)
    catch(in_thread, till.run, pytest.fail)
    assert till.run(Till.first) == Order()


@pytest.mark.parametrize("is_nested", [False, True])
def test_caught_method_does_not_run_on_a_state_too_large_to_check(
    till, owner, monkeypatch, is_nested
):
    catch(till.plan, 1)
    monkeypatch.setattr(shallow_copy, "MAX_COST", 1_000)
    with owner:
        till.due = list(range(5_000))
    catch(till.run, lambda state: state.plan(1)) if is_nested else catch(till.plan, 1)
    assert len(till.due) == 5_000


def test_caught_method_never_sleeps_in_the_loop(till, owner, monkeypatch):
    monkeypatch.setattr(ownership, "sleep", lambda _: pytest.fail("slept"))
    for _ in range(2):
        catch(till.order)


def test_method_that_is_caught_while_it_waits_gets_an_exclusive_check(till, owner, monkeypatch):
    def catch_meanwhile(check):
        catch(till.run, Till.sell)
        return True

    monkeypatch.setattr(owner, "wait_for_head", catch_meanwhile)
    assert till.run(lambda _: owner.own_check().is_exclusive)


def test_reader_that_rejects_its_arguments_is_not_caught(till, owner, monkeypatch):
    def reject(_):
        raise InvalidChangeError("no such page")

    monkeypatch.setattr(shallow_copy, "MAX_COST", 10)
    for _ in range(2):
        with pytest.raises(InvalidChangeError, match="no such page"):
            in_thread(till.run, reject)
    with owner:
        assert in_thread(till.run, Till.first) == Order()


def test_signal_handler_may_read_during_a_check_or_a_write(till, owner):
    seen = []
    previous = signal.signal(signal.SIGUSR1, lambda *_: seen.append(till.first()))
    try:
        for context in (contextlib.nullcontext(), owner):
            with context:
                till.run(lambda _: signal.raise_signal(signal.SIGUSR1))
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert len(seen) == 2


@pytest.mark.slow
@pytest.mark.parametrize("patch", ["", "gevent.monkey.patch_all()"])
def test_greenlet_may_write_while_a_checked_one_waits(patch):
    pytest.importorskip("gevent")
    program = f"""
import gevent, gevent.monkey
{patch}
from clusterconsensus import Machine
from clusterconsensus.machine.protection.ownership import Ownership
class Till(Machine):
    sold: list[int] = []
till = Till()
owner = Ownership(till)
def write():
    with owner:
        till.sold.append(1)
owner.run_query(lambda _: gevent.spawn(write).get())
assert till.sold == [1]
"""
    run_process([sys.executable, "-c", program], check=True, timeout=PATIENCE)


def test_methods_look_and_are_called_as_before(till, owner):
    assert str(inspect.signature(Till.sell)) == "(self, count: int = 1) -> int"
    assert get_type_hints(Till.first) == {"return": Order}
    assert (Till.sell.__qualname__, Till.sell.__doc__) == ("Till.sell", "Sell some items.")
    assert inspect.iscoroutinefunction(Till.count)
    assert Till.tag is Tagging.tag
    for function, args in [(Till.sell, [2]), (Till.plan, [2]), (Till.tag, ["a"])]:
        method, change = call(till, function, args, {})
        assert method.function is inspect.unwrap(function)
        assert change == [function.__name__, args, {}]


def test_guard_of_a_mixin_keeps_the_method_order(till, owner):
    class Shouting(Tagging):
        def tag(self, name):
            super().tag(name.upper())

    class Loud(Till, Shouting):
        pass

    loud = Loud()
    with Ownership(loud):
        loud.tag("a")
    with refused():
        loud.tag("b")
    assert loud.tags == {"old", "A"}


def test_subclass_with_its_own_hooks_works_and_is_guarded():
    class Custom(Till, atomic_since=None):
        def __init__(self, sold):
            super().__init__()
            self.sold = sold

        def __setattr__(self, name, value):
            object.__setattr__(self, name, value)

        def apply(self, change, context):
            return super().apply([change, [], {}], context)

    Custom.late = lambda self: self.due.clear()
    custom = Custom(3)
    with Ownership(custom):
        assert custom.apply("sell", NOW) == 4
    for change in (lambda: setattr(custom, "sold", 0), custom.sell, custom.late):
        with refused():
            change()
    assert vars(custom) == {**vars(Till()), "sold": 4}


FINGERPRINTED = """
import functools
from tests.support.old_rule import Machine
from clusterconsensus.runtime.versions.replay.fingerprint import fingerprint

def logged(function):
    @functools.wraps(function)
    def wrapper(*args):
        return function(*args)
    return wrapper

def all_logged(kind):
    for name, value in list(vars(kind).items()):
        if type(value) is type(logged):
            setattr(kind, name, logged(value))
    return kind

class Tagging:
    def tag(self, name):
        self.tags.add(name)

@all_logged
class Base(Machine):
    tags: set[str] = set()

    def clear(self):
        self.tags.clear()

class Till(Tagging, Base):
    sold: int = 0

    def sell(self, count=1):
        self.sold += count + len(ACTIONS)

    buy, size, reset = sell, property(sell), logged(Base.clear)

    def __setattr__(self, name, value):
        super().__setattr__(name, value)

ACTIONS = {"sell": Till.sell, "tag": Till.tag}
till = Till()
print(fingerprint(till).hex())
"""


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("release", releases_from(4))
def test_fingerprint_equals_that_of_the_release_without_guards(release, tmp_path_factory):
    def output(program, **environment):
        command = [sys.executable, "-c", program]
        return process_output(command, env={**os.environ, **environment}, text=True)

    package = "runtime.replay" if release.level < 6 else "runtime.versions.replay"
    program = FINGERPRINTED.replace("runtime.versions.replay", package)
    released = output(program, PYTHONPATH=str(unpacked(release.commit, tmp_path_factory)))
    owned = (
        "from clusterconsensus.machine.protection.ownership import Ownership\n"
        "Ownership(till)\n"
        "print(fingerprint(till).hex())"
    )
    unguarded, guarded = output(FINGERPRINTED + owned).split()
    assert guarded == unguarded
    if release.level > 4:  # level 4 also digests line numbers
        assert unguarded == released.strip()
