"""``participant.state``, events, tracebacks and watches show the committed calls on each member."""

import traceback
from dataclasses import dataclass

import pytest

from clusterconsensus import (
    ApplyError,
    Committed,
    Index,
    InvalidChangeError,
    Machine,
    Refusal,
    Table,
    query,
)
from tests.participant.helpers import STEADY, cluster, error_of, run


class EmptyShelf(Refusal):
    def __init__(self, count: int):
        super().__init__("too few")
        self.count = count


@dataclass
class Shelf:
    count: int


class Pantry(Machine):
    shelves: Table[str, Shelf] = {"rice": Shelf(3)}  # noqa: RUF012
    by_count = Index(shelves, lambda shelf: shelf.count)
    taken: int = 0

    def take(self, name: str, count: int = 3) -> Shelf:
        self.taken += count
        shelf = self.shelves[name]
        if shelf.count < count:
            raise EmptyShelf(shelf.count)
        shelf.count -= count
        return shelf

    @query
    def empty(self) -> list[str]:
        return list(self.by_count(0))


async def calls_in(events, count):
    calls = []
    while len(calls) < count:
        if isinstance(event := await anext(events), Committed):
            pairs = zip(event.changes, event.results, strict=True)
            calls += [(change.method, change.arguments, result) for change, result in pairs]
    return calls


@pytest.mark.essential
@pytest.mark.parametrize("name", "ab")
def test_master_and_follower_show_results_errors_and_changes(tmp_path, name):
    async def main():
        async with cluster(tmp_path, settings=STEADY) as members:
            await members.form("a", state=Pantry())
            await members.start("b", state=Pantry())
            await members["a"].add_participant(members.member("b"))
            member = members[name]
            state = member.state
            watches = [member.watch(Pantry.empty), member.watch(lambda it: it.shelves["rice"])]
            assert [await anext(each) for each in watches] == [[], Shelf(3)]
            events = member.events(commits=True)

            error = await error_of(member.call(Pantry.take, "salt"))
            assert "shelf = self.shelves[name]" in "".join(traceback.format_exception(error))
            refusal = await error_of(member.call(Pantry.take, "rice", 4))
            assert (type(refusal), refusal.count) == (EmptyShelf, 3)
            assert await member.call(Pantry.take, "rice") == Shelf(0)

            assert [await anext(each) for each in watches] == [["rice"], Shelf(0)]
            *failed, last = await calls_in(events, 3)
            assert [isinstance(result, ApplyError) for _, _, result in failed] == [True, True]
            assert last == ("take", {"name": "rice", "count": 3}, {"count": 0})
            assert (state.taken, state.shelves) == (3, {"rice": Shelf(0)})
            with pytest.raises(InvalidChangeError):
                state.taken = 0

    run(main())
