"""Members that restart at new addresses find each other through the member list."""

from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest

from clusterconsensus import Participant
from clusterconsensus.consensus.messages import Accept
from tests.participant.helpers import Book, Ports, make, run
from tests.support.patience import until


def addresses(participant: Participant[Book]) -> dict[str, str]:
    """Return each member's address in the committed configuration."""
    status = participant.status()
    return {seat.id: seat.address for seat in status.members if status.configuration_committed}


async def start(
    stack: AsyncExitStack, base: Path, lists: dict[str, dict[str, str] | None]
) -> list[Participant[Book]]:
    """Start members, each with its list."""
    return [
        await stack.enter_async_context(make(base, name, members))
        for name, members in lists.items()
    ]


@pytest.mark.slow
@pytest.mark.parametrize("rotated", [False, True])
def test_cluster_recovers_when_all_addresses_change(tmp_path: Path, rotated: bool) -> None:
    """This includes members that swap addresses."""

    async def main() -> None:
        with closing(Ports()) as ports:
            old = {name: ports.take() for name in "abc"}
            new = {name: ports.take() for name in "abc"}
            if rotated:
                new = {"a": old["b"], "b": old["c"], "c": old["a"]}
            async with AsyncExitStack() as stack:
                a, *_ = await start(stack, tmp_path, dict.fromkeys("abc", old))
                assert await a.submit(["x", 1]) == 1
            async with AsyncExitStack() as stack:
                members = await start(stack, tmp_path, dict.fromkeys("abc", new))
                assert await members[0].submit(["x", 1]) == 2
                for member in members:
                    await until(lambda member=member: addresses(member) == new)
            async with AsyncExitStack() as stack:  # the configuration knows it: no list is needed
                members = [
                    await stack.enter_async_context(make(tmp_path, name, None, member=held.member))
                    for name, held in zip("abc", members, strict=True)
                ]
                assert await members[2].submit(["x", 1]) == 3

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("listed", [True, False])
@pytest.mark.parametrize("mover", "ac")
def test_member_restarted_at_new_address_rejoins(tmp_path: Path, mover: str, listed: bool) -> None:
    """Only its own list has the new address; the others keep an older list or none."""

    async def main() -> None:
        with closing(Ports()) as ports:
            old = {name: ports.take() for name in "abc"}
            new = old | {mover: ports.take()}
            async with AsyncExitStack() as stack:
                members = await start(stack, tmp_path, dict.fromkeys("abc", old))
                await members[0].submit(["x", 1])
                if not listed:
                    for place, member in enumerate(members):
                        await member.aclose()
                        again = make(tmp_path, member.member.id, None, member=member.member)
                        members[place] = await stack.enter_async_context(again)
                moved = members["abc".index(mover)]
                await moved.aclose()
                (moved,) = await start(stack, tmp_path, {mover: new})
                assert await moved.submit(["x", 1]) == 2
                for member in (moved, *(held for held in members if held.member.id != mover)):
                    await until(lambda member=member: addresses(member) == new)

    run(main())


@pytest.mark.slow
def test_member_with_empty_log_rejoins_from_new_address(tmp_path: Path) -> None:
    """It knows its cluster id, but knows the members only from its list."""

    async def main() -> None:
        with closing(Ports()) as ports:
            old = {name: ports.take() for name in "abc"}
            new = old | {"c": ports.take()}
            async with AsyncExitStack() as stack:
                (c,) = await start(stack, tmp_path, {"c": old})
                parts = c._driver.parts
                parts.replica._messages[Accept] = lambda source, message: None
                a, _ = await start(stack, tmp_path, dict.fromkeys("ab", old))
                await a.submit(["x", 1])
                await until(lambda: parts.envelopes.cluster_id)
                await c.aclose()
                assert not parts.replica.local.log.last_seq
                (c,) = await start(stack, tmp_path, {"c": new})
                assert await c.submit(["x", 1]) == 2
                await until(lambda: addresses(a) == new)

    run(main())


@pytest.mark.slow
def test_outdated_member_list_does_not_move_reachable_member(tmp_path: Path) -> None:
    """This holds whichever members are running or were restarted."""

    async def main() -> None:
        with closing(Ports()) as ports:
            old = {name: ports.take() for name in "abc"}
            async with AsyncExitStack() as stack:
                a, b, c = await start(stack, tmp_path, dict.fromkeys("abc", old))
                await a.submit(["x", 1])
                elsewhere = ports.take()
                await c.aclose()
                await a.move_participant("c", elsewhere)
                new = old | {"c": elsewhere}
                await start(stack, tmp_path, {"c": new})
                await b.aclose()
                (b,) = await start(stack, tmp_path, {"b": old})
                assert await b.submit(["x", 1]) == 2
                assert addresses(a) == addresses(b) == new
            async with AsyncExitStack() as stack:
                members = await start(stack, tmp_path, {"a": old, "b": old, "c": new})
                assert await members[2].submit(["x", 1]) == 3
                assert addresses(members[0]) == new

    run(main())
