"""Indexes on members: reads, watches, timers, other threads, and the edits that are refused."""

# ruff: noqa: RUF012

import asyncio
from dataclasses import dataclass

import msgspec
import pytest

from clusterconsensus import Index, Machine, Refusal, Table, query, timer
from clusterconsensus.errors import ReplayError
from clusterconsensus.machine.atomic.declaration import Declaration
from clusterconsensus.machine.atomic.plan import plan_of
from clusterconsensus.machine.indexes import declarations
from clusterconsensus.machine.indexes.catalog import guard_indexes, untracked_changes
from clusterconsensus.machine.methods.guard import Guard
from clusterconsensus.machine.methods.signatures import atomic_items
from clusterconsensus.monitoring.class_health import stuck_work
from clusterconsensus.state import Context
from tests.machine.deploys import LOG_ONLY, deploy
from tests.participant.helpers import STEADY, cluster, run
from tests.support.patience import until


@dataclass
class Hold:
    until: float


class Holds(Machine):
    holds: Table[int, Hold] = {}
    ending = Index(holds, lambda hold: hold.until)

    def hold(self, first: int, end: int, until: float) -> None:
        self.holds.update((seat, Hold(until)) for seat in range(first, end))

    @query
    def latest(self) -> tuple[dict[int, Hold], str | None]:
        page = self.ending(reverse=True, limit=1)
        return page, page.next

    def due(self, now: float) -> object:
        return self.ending(at_most=now, limit=100)

    @timer(when=due)
    def release(self) -> None:
        for seat in self.ending(at_most=self.context.time, limit=100):
            del self.holds[seat]


@pytest.mark.essential
def test_timer_read_and_watch_use_an_index_and_another_thread_is_refused(tmp_path):
    async def main():
        async with cluster(tmp_path, "a", state=Holds()) as members:
            member = members["a"]
            await member.call(Holds.hold, 0, 2, 1e12)
            await member.call(Holds.hold, 2, 252, 0)
            await until(lambda: len(member.state.ending()) == 2)
            assert member.status().timers["release"].calls == 3
            page, cursor = read = await member.read(Holds.latest)
            assert (type(page), page, type(cursor)) == (dict, {1: Hold(1e12)}, str)
            assert page[1] is not member.state.holds[1]
            watch = member.watch(Holds.latest)
            assert await anext(aiter(watch)) == read
            with pytest.raises(RuntimeError, match=r"another thread.*participant\.read"):
                await asyncio.to_thread(member.state.ending)

    run(main())


def test_index_follows_the_changes_of_a_restore_callback():
    holds = Holds()
    guard_indexes(holds)
    holds.hold(0, 2, 5)
    with untracked_changes(holds):
        holds.holds[1].until = 1
        assert list(holds.ending()) == [1, 0]
        holds.holds[0].until = 0
    assert list(holds.ending()) == [0, 1]


class LateHolds(Holds, version=2, atomic_since=2):
    def shorten(self, seat: int) -> None:
        self.holds[seat].until = 1
        raise ValueError("half done")


def test_index_follows_a_failed_call_that_a_replay_does_not_undo():
    holds = LateHolds()
    guard_indexes(holds)
    holds.hold(0, 2, 5)
    assert list(holds.ending()) == [0, 1]
    guard = Guard(holds, bool)
    guard.runner.tries_views = True
    context = Context(1, 0, 0.0, 0, level=11, version=1)
    with pytest.raises(ValueError, match="half done"):
        guard.apply(["shorten", [1], {}], context, b"", verify=False)
    assert list(holds.ending()) == [1, 0]


def users(version=1, **indexes):
    """Return a class with some indexes, each given as the arguments of ``Index``."""

    def add(self, number: int, email: str) -> None:
        self.emails[number] = email

    members = {"__annotations__": {"emails": Table[int, str]}, "emails": {}, "add": add}
    members |= {name: Index(members["emails"], **each) for name, each in indexes.items()}
    return type("Users", (Machine,), members | {"__module__": __name__}, version=version)


PLAIN = {"key": lambda email: email.lower()}
UNIQUE = PLAIN | {"unique": True}
EDITED = UNIQUE | {"key": lambda email: email.casefold()}
KEEP = r"by_email = Index\(emails, \.\.\., unique=True, until_version=2\)"
ADD = r"by_email = Index\(emails, \.\.\., unique=True, since_version=2\), and .* version=2"

REFUSED = {
    "added": (users(), users(by_email=UNIQUE), ADD),
    "added without its version": (users(), users(2, by_email=UNIQUE), ADD),
    "added in a deployed version": (
        users(2),
        users(2, by_email=UNIQUE | {"since_version": 2}),
        "since_version=3",
    ),
    "removed": (users(by_email=UNIQUE), users(2), KEEP),
    "renamed": (users(by_email=UNIQUE), users(2, by_address=UNIQUE), KEEP),
    "postponed": (users(by_email=UNIQUE), users(2, by_email=UNIQUE | {"since_version": 2}), KEEP),
    "relaxed": (users(by_email=UNIQUE), users(2, by_email=PLAIN), f"was unique .*{KEEP}"),
    "made unique": (users(by_email=PLAIN), users(2, by_email=UNIQUE), "was not unique"),
    "edited": (users(by_email=UNIQUE), users(2, by_email=EDITED), f"another key .*{KEEP}"),
}


async def restart_with(path, old, new, settings):
    for number, kind in enumerate((old, new)):
        async with cluster(path, settings=settings) as members:
            await (members.start if number else members.form)("a", state=kind())
            await members["a"].call(kind.add, number, f"user{number}")


@pytest.mark.parametrize("settings", [STEADY, LOG_ONLY], ids=["snapshot", "log"])
@pytest.mark.parametrize(
    "edit",
    [
        pytest.param(each, marks=pytest.mark.essential if each == "edited" else pytest.mark.slow)
        for each in REFUSED
    ],
)
def test_edit_that_needs_a_version_is_refused_with_the_line_to_write(tmp_path, edit, settings):
    old, new, remedy = REFUSED[edit]
    with pytest.raises(ReplayError, match=remedy):
        run(restart_with(tmp_path, old, new, settings))


@pytest.mark.slow
def test_key_that_another_python_has_compiled_does_not_refuse_the_start(tmp_path, monkeypatch):
    old, new = users(by_email=UNIQUE), users(by_email=EDITED)
    old()
    monkeypatch.setattr(declarations, "INTERPRETER", 1)
    run(restart_with(tmp_path, old, new, STEADY))


@pytest.mark.slow
@pytest.mark.parametrize("settings", [STEADY, LOG_ONLY], ids=["snapshot", "log"])
def test_unique_index_refuses_once_all_members_have_it_and_a_wrong_one_cannot_start(
    tmp_path, settings
):
    old, new = users(), users(2, by_email=UNIQUE | {"since_version": 2})

    async def main():
        async with cluster(tmp_path, settings=settings) as members:
            await members.form("a", state=old())
            for name in "bc":
                await members.start(name, state=old())
                await members["a"].add_participant(members.member(name))
            await members["c"].call(old.add, 0, "Ada")
            with pytest.raises(ReplayError, match=ADD):
                await deploy(members, "c", users(2, by_email=UNIQUE)())
            await members.start("c", state=new())
            for number, name in enumerate("ab", 1):
                await members[name].call(old.add, number, "Ada")
                await deploy(members, name, new())
            await until(lambda: members["a"].status().state_version == 2)
            with pytest.raises(Refusal, match="by_email"):
                await members["a"].call(new.add, 9, "ADA")
            for name in "abc":
                assert await members[name].read(lambda each: [*each.by_email("ada")]) == [0, 1, 2]
                assert not members[name].status().divergences
            (finding,) = stuck_work(members["a"].status())
            assert finding.startswith("the index by_email is unique, but 2 row(s) repeat a key")

    run(main())


def apply_logged(kind, received_by, version, level):
    """Apply a call with the encoded declaration of the class that has received it."""
    signatures = msgspec.msgpack.encode(dict.fromkeys(atomic_items(Declaration(1)), received_by))
    context = Context(1, 0, 0.0, 0, level=level, version=version)
    machine = kind()
    Guard(machine, bool).apply(["add", [1, "Ada"], {}], context, signatures, verify=True)
    return machine.emails


def declaration_of(kind):
    return msgspec.msgpack.encode(plan_of(kind).declaration)


@pytest.mark.essential
@pytest.mark.parametrize("atomic_since", [1, 2])
def test_index_cannot_be_added_to_a_version_that_the_last_release_has_logged(atomic_since):
    released = msgspec.msgpack.encode([atomic_since, {"emails": True}])  # it has no version

    def added(since):
        base = users(3, by_email=UNIQUE | {"since_version": since})
        return type("Users", (base,), {"__module__": __name__}, atomic_since=atomic_since)

    with pytest.raises(ReplayError, match="since_version=3"):
        apply_logged(added(2), released, version=2, level=10)
    assert apply_logged(added(3), released, version=2, level=10) == {1: "Ada"}
    # The last member to be upgraded may have received a call that is logged after the upgrade.
    assert apply_logged(added(3), released, version=3, level=11) == {1: "Ada"}


def test_deleted_index_accepts_a_late_call_that_its_last_class_has_received():
    deleted = type("Users", (users(2),), {"__module__": __name__}, oldest_version=2)
    old = declaration_of(users(by_email=UNIQUE))
    assert apply_logged(deleted, old, version=2, level=11) == {1: "Ada"}
