"""Results of ``apply`` are equal on all members, even where Python is nondeterministic."""

from pathlib import Path
from typing import Any

import pytest

from clusterconsensus import ApplyError, Context
from clusterconsensus.codec import MAX_NESTING
from tests.participant.helpers import FAST, Book, cluster, error_of, run


class Tags(Book):
    """Returns equal sets that are in another order on each member, as sets of text are in each
    process: these numbers compete for one place in the set's table."""

    def __init__(self, member: str) -> None:
        super().__init__()
        first = "abc".index(member)
        self.order = [8 * ((first + step) % 4) for step in range(4)]

    def tags(self) -> set[int]:
        return set(self.order)

    def apply(self, change: Any, context: Context) -> Any:
        super().apply(change, context)
        return [self.tags()]


@pytest.mark.slow
def test_members_agree_on_results_that_are_sets(tmp_path: Path) -> None:
    """R9; this holds even with a dead member that has never contacted the master."""
    assert len({tuple(Tags(name).tags()) for name in "abc"}) == 3, "nothing would be tested"

    async def main() -> None:
        async with cluster(tmp_path, settings=FAST) as held:
            for name in "abc":
                await held.start(name, state=Tags(name))
            await held["a"].init_master()
            for name in "bc":
                await held["a"].add_participant(held.member(name))
            for name in "abcabc":
                assert await held[name].submit("x") == [[0, 8, 16, 24]]
            await held.settled()
            for name in "abc":
                await held.stop(name)
            for name in "bc":
                await held.start(name, state=Tags(name))
            for name in "bcbc":
                assert await held[name].submit("x") == [[0, 8, 16, 24]]
            members = await held.settled()
            assert not any(member.status().diverged for member in members)

    run(main())


class Deep(Book):
    """A state that returns lists nested to the requested depth."""

    def apply(self, change: Any, context: Context) -> Any:
        levels = super().apply(["levels", change], context) and change
        found: Any = 1
        for _ in range(levels):
            found = [found]
        return found


@pytest.mark.parametrize("more", [1, 1_000])
def test_a_result_that_is_nested_too_deeply_is_an_error_everywhere(
    tmp_path: Path, more: int
) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as held:
            for name in "ab":
                await held.start(name, state=Deep())
            await held["a"].init_master()
            await held["a"].add_participant(held.member("b"))
            assert str(await held["b"].submit(MAX_NESTING)).count("[") == MAX_NESTING
            for name in "ab":
                error = await error_of(held[name].submit(MAX_NESTING + more))
                assert isinstance(error, ApplyError)
                assert error.kind == "NestingError"
                assert str(MAX_NESTING) in error.detail
            members = await held.settled()
            assert not any(member.status().diverged for member in members)

    run(main())
