"""The refusal of a query shares nothing mutable with the state."""

from dataclasses import dataclass

import pytest

from clusterconsensus import Machine, Refusal, query
from tests.participant.helpers import cluster, run


class InArguments(Refusal):
    @property
    def seats(self):
        return self.args[0]


class InAttribute(Refusal):
    def __init__(self, seats):
        super().__init__("taken")
        self.seats = seats


@dataclass(frozen=True, slots=True)
class InSlot(Refusal):
    seats: list[int]


KINDS = {kind.__name__: kind for kind in (InArguments, InAttribute, InSlot)}


class Hall(Machine):
    free: list[int] = [1]  # noqa: RUF012

    def release(self, seat: int) -> list[int]:
        self.free.append(seat)
        return self.free

    @query
    def offer(self, kind: str) -> None:
        raise KINDS[kind](self.free)


@pytest.mark.essential
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("route", ["read", "watch"])
def test_refusal_and_state_change_independently(tmp_path, route, kind):
    async def main():
        async with cluster(tmp_path, "a", state=Hall()) as members:
            hall = members["a"]
            answer = getattr(hall, route)(Hall.offer, kind)
            with pytest.raises(KINDS[kind]) as caught:
                await (anext(answer) if route == "watch" else answer)
            assert caught.value.seats.pop() == 1
            assert await hall.call(Hall.release, 2) == [1, 2]
            assert caught.value.seats == []

    run(main())
