"""Inner calls, outboxes, timers and ``context`` behave in a transaction as the manual says."""

import threading

import pytest

from clusterconsensus import InvalidChangeError, Refusal
from clusterconsensus.errors import StateFailedError
from clusterconsensus.testing import with_context
from tests.machine.cells.kit import RUN, Members, check_invariants, class_of, module_of

SOURCE = """
import contextlib
from concurrent.futures import ThreadPoolExecutor

@dataclass
class Account:
    owner: str
    cents: int = 0

class Declined(Refusal):
    pass

kept = []
runs = []

class App(Machine):
    accounts: Table[int, Account] = {1: Account("ada", 10), 2: Account("bob")}
    unpaid: Table[str, int] = {}
    ids: list[UUID] = []
    deadline: float = 5.0
    by_owner = Index(accounts, lambda account: account.owner, unique=True)

    def transfer(self, source: int, target: int) -> None:
        self.ids.append(self.context.uuid())
        self.accounts[source].cents -= 1
        self.accounts[target].cents += 1

    def pay_all(self, targets: list[int]) -> list[int]:
        runs.append(self.context.uuid())
        held = self.accounts[1]
        while targets:
            with contextlib.suppress(KeyError):
                self.transfer(1, targets.pop())
        return [held.cents, len(self.ids)]

    def spoil(self, accounts: Any) -> None:
        for account in accounts:
            account.cents = -1
        raise Declined("no")

    def decline(self) -> None:
        self.accounts[1].cents = 0
        error = Declined("no")
        error.account, error.found = self.accounts[1], self.by_owner("ada")
        raise error

    def everything(self) -> tuple[dict[int, Account], dict[int, Account], list[int]]:
        return self.accounts, self.by_owner("bob"), list(self.accounts.keys())

    @outbox("unpaid")
    def charged(self, key: str, cents: int, result: str) -> None:
        self.accounts[1].cents += cents
        if result != "paid":
            raise Declined(result) if result == "refused" else ValueError(result)

    def is_due(self, now: float) -> bool:
        return now >= self.deadline

    @timer(when=is_due)
    def postpone(self) -> float:
        self.deadline = self.context.time + 5
        return self.deadline
"""


@pytest.fixture
def module():
    return module_of(SOURCE + RUN)


@pytest.fixture
def members(module):
    made = Members(module.App)
    made.run("pass")
    return made


def cents(members):
    return members.follower.read(lambda app: [each.cents for each in app.accounts.values()])


@pytest.mark.essential
def test_failed_inner_call_is_undone_in_the_rows_that_its_caller_holds(members, module):
    assert members.call("pay_all", [2, 9, 2, 9]) == [8, 2]
    assert cents(members) == [8, 2]
    assert module.runs == module.runs[:1] * 2  # it ran again, with the same arguments and ids


def test_batch_without_a_failure_runs_once(members, module):
    assert members.call("pay_all", [2, 2]) == [8, 2]
    assert len(module.runs) == 1


def test_rows_that_an_inner_call_gets_from_a_generator_are_restored(members):
    code = """
        held = list(self.accounts.values())
        with contextlib.suppress(Declined):
            self.spoil(each for each in held)
    """
    members.run(code)
    assert cents(members) == [10, 0]


def test_refusal_keeps_its_values_after_the_undo_and_the_end_of_the_call(members, module):
    for call in (lambda: members.call("decline"), module.App().decline):
        with pytest.raises(Refusal) as raised:
            call()
        emptied = module.Account("ada", 0)
        assert (raised.value.account, raised.value.found) == (emptied, {1: emptied})


def test_call_fails_if_an_inner_call_cannot_be_undone():
    methods = """
        data: bytearray = bytearray(2)
        def grow(self, views: Any) -> None:
            self.data += b"ab"
            error = ValueError()
            error.view = memoryview(self.data)
            raise error
    """
    members = Members(class_of(methods))
    with pytest.raises(BufferError):
        members.run("try: self.grow(None)\nexcept Exception: pass")
    assert members.shown("data") == repr(bytearray(2))


def test_call_can_return_a_table_and_a_lookup(members, module):
    accounts = {1: module.Account("ada", 10), 2: module.Account("bob")}
    expected = (accounts, {2: accounts[2]}, [1, 2])
    assert members.call("everything") == module.App().everything() == expected


@pytest.mark.essential
def test_new_duplicate_of_a_unique_key_is_refused_and_leaves_the_index_intact(members):
    with pytest.raises(Refusal, match="by_owner already has the key 'ada'"):
        members.run("self.accounts[2].owner = 'ada'; self.by_owner('ada')")
    with pytest.raises(Refusal, match="by_owner already has the key 'eve'"):
        members.run("self.accounts = {3: Account('eve'), 4: Account('eve')}")
    with pytest.raises(TypeError, match="by_owner cannot order its rows"):
        members.run("self.accounts[3] = Account(5)")
    members.run("self.accounts[1].owner, self.accounts[2].owner = 'bob', 'ada'")
    check_invariants(members.master)


def test_table_that_is_an_ordered_dict_keeps_its_unique_index(members):
    members.run("self.accounts = OrderedDict(self.accounts); self.accounts.move_to_end(1)")
    with pytest.raises(Refusal, match="already has the key"):
        members.run("self.accounts[3] = Account('ada')")
    assert members.follower.read(lambda app: [list(app.accounts), list(app.by_owner())]) == [
        [2, 1],
        [1, 2],
    ]


@pytest.mark.essential
def test_row_or_table_that_a_call_has_kept_cannot_change_the_state(members, module):
    members.run("kept.extend([self.accounts[1], self.accounts, self])")
    members.run("kept[0].cents = 99; self.accounts[1].owner")
    assert cents(members) == [10, 0]
    for code in ("kept[1][1]", "kept[1].clear()", "kept[2].ids"):
        with pytest.raises(TypeError, match="kept beyond the end of its call"):
            members.run(code)


def test_threads_of_a_method_share_its_rows(members):
    code = """
        with ThreadPoolExecutor(4) as pool:
            found = list(pool.map(lambda _: self.accounts[1], range(50)))
        found[0].cents = len({id(each) for each in found})
    """
    members.run(code)
    assert cents(members) == [1, 0]


def test_vars_and_a_deep_copy_of_self_have_all_attributes(members):
    code = "import copy; result = list(vars(self)), type(copy.deepcopy(self).accounts).__name__"
    assert members.run(code) == [["accounts", "unpaid", "ids", "deadline"], "dict"]
    assert members.last.writes == b""


@pytest.mark.essential
def test_outbox_records_a_result_once_keeps_a_failed_item_and_discards_a_refused_one(members):
    members.run("self.unpaid.update(a=1, b=2)")
    with pytest.raises(ValueError, match="broken"):
        members.call("charged", "a", 1, "broken")
    assert (members.last.writes, members.last.settled) == (b"", ())
    members.call("charged", "a", 1, "paid")
    assert members.last.settled == [("unpaid", "a")]
    members.call("charged", "a", 1, "paid")
    with pytest.raises(Refusal):
        members.call("charged", "b", 2, "refused")
    assert members.last.settled == [("unpaid", "b")]
    assert (members.shown("unpaid"), cents(members)) == ("{}", [11, 0])


def test_refusal_of_an_inner_outbox_method_keeps_its_item(members):
    members.run("self.unpaid['a'] = 1")
    members.run("with contextlib.suppress(Declined): self.charged('a', 1, 'refused')")
    assert (members.shown("unpaid"), members.last.settled) == ("{'a': 1}", [])


def test_timer_runs_only_when_it_is_due(members):
    assert members.call("postpone") is None
    members.time = 7.0
    assert members.call("postpone") == 12.0


def test_invalid_call_changes_nothing(members):
    with pytest.raises(InvalidChangeError, match="invalid call of App"):
        members.submit(["transfer", ["one"], {}])


@pytest.mark.parametrize(
    ("options", "version", "total"),
    [
        ("atomic_since=None", 1, 11),
        ("version=2, atomic_since=2", 1, 11),
        ("version=2, atomic_since=2", 2, 0),
    ],
)
def test_class_that_is_not_atomic_keeps_the_writes_of_failed_calls(options, version, total):
    methods = "total: int = 0\ndef add(self) -> None:\n    self.total += 10\n    1 / 0"
    members = Members(class_of(methods, options=options))
    members.version = version
    with pytest.raises(ZeroDivisionError):
        members.run("self.total += 1; self.add()")
    assert members.shown("total") == str(total)


@pytest.mark.parametrize("error", [MemoryError, StateFailedError])
def test_failure_of_the_host_keeps_no_writes(error):
    cls = class_of("total: int = 0", options="atomic_since=None")
    members = Members(cls)
    with pytest.raises(error):
        members.run(
            f"from {error.__module__} import {error.__name__} as Error\n"
            "self.total = 1\nraise Error('')"
        )
    assert members.shown("total") == "0"


def test_own_apply_runs_in_the_transaction():
    methods = """
        log: list[Any] = []
        def apply(self, change, context):
            self.log.append(change if type(change) is str else "call")
            return len(self.log) if type(change) is str else super().apply(change, context)
    """
    members = Members(class_of(methods, options="atomic_since=None"))
    assert members.submit("note") == 1
    assert members.run("result = list(vars(self)), self.context.version") == [["log"], 1]
    assert members.shown("log") == "['note', 'call']"


def test_slot_of_the_instance_is_shared_with_calls_and_is_no_state():
    class_with_slot = class_of("__slots__ = ('hook',)\ntotal: int = 0")
    members = Members(class_with_slot, 1)
    members.master.state.__class__.hook.__set__(members.master.state, event := threading.Event())
    members.run("self.hook.set()")
    assert event.is_set()


# -- direct calls


@pytest.mark.essential
def test_unit_test_holds_rows_across_direct_calls(module):
    app = module.App()
    ada, ids = app.accounts[1], app.ids
    assert with_context(app.pay_all)([2, 9]) == [9, 1]
    with pytest.raises(KeyError):
        with_context(app.transfer)(1, 9)
    assert (ada.cents, len(ids), type(app.accounts)) == (9, 1, dict)
    assert app.accounts[1] is ada
    ada.owner = "zoe"
    assert list(app.by_owner()) == [2, 1]


def test_large_index_follows_direct_calls_also_through_another_attribute():
    attributes = """
        rows: Table[int, list[int]] = {}
        chosen: list[int] = []
        by_first = Index(rows, lambda row: counted.append(1) or row[0], unique=True)
    """
    app = class_of(attributes, "counted = []")()
    app.run("self.rows.update({n: [n] for n in range(300)})")
    app.run("self.chosen = self.rows[5]")
    counted = app.run("counted.clear(); result = counted")
    assert app.run("self.chosen[0] = -1; result = list(self.by_first(limit=1))") == [5]
    with pytest.raises(Refusal):
        app.run("self.chosen[0] = 7")
    app.run("del self.rows[0]")
    assert list(app.by_first(limit=2)) == [5, 1]
    assert len(counted) < 20


@pytest.mark.parametrize(
    "code", ["self.ids.append(self.accounts)", "self.accounts = self.by_owner()"]
)
def test_direct_call_cannot_store_a_view(module, code):
    app = module.App()
    with pytest.raises(TypeError, match="cannot be part of another value"):
        app.run(code)
    assert vars(app) == vars(module.App())


def test_direct_call_that_gives_a_counter_an_attribute_is_undone():
    app = class_of("counts: Counter[str] = Counter()")()
    with pytest.raises(TypeError, match="attribute 'unit'"):
        app.run("self.counts.unit = 'kg'")
    assert vars(app.counts) == {}


def test_direct_call_of_an_outbox_discards_a_refused_item(module):
    app = module.App()
    app.unpaid["a"] = 1
    with pytest.raises(Refusal):
        app.charged("a", 1, "refused")
    assert vars(app) == vars(module.App())


@pytest.mark.parametrize("is_direct", [False, True])
@pytest.mark.parametrize(
    ("code", "message"),
    [("del self.count", "must not be deleted"), ("self.one = self.other", "cannot share")],
)
def test_attribute_cannot_be_deleted_nor_a_table_shared(code, message, is_direct):
    cls = class_of(
        "count: int = 0\none: Table[str, int] = {}\nother: Table[str, int] = OrderedDict()"
    )
    with pytest.raises(TypeError, match=message):
        (cls() if is_direct else Members(cls)).run(code)


def test_direct_call_can_return_an_iterator_over_a_table():
    app = class_of("rows: Table[int, int] = {1: 2}")()
    assert list(app.run("result = (each for each in self.rows.values())")) == [2]


def test_direct_call_that_uses_a_large_list_of_records_warns():
    app = class_of("rows: list[Row] = []", "@dataclass\nclass Row:\n    a: int")()
    app.run("self.rows = [Row(n) for n in range(6000)]")
    with pytest.warns(UserWarning, match="App.run is slow, because .*rows"):
        app.run("self.rows[0].a = 1")
