"""An item that a member has performed can be recorded, whatever its type and size."""

import asyncio
from collections import defaultdict, deque
from dataclasses import dataclass
from decimal import Decimal

import pytest

from clusterconsensus import Machine, outbox
from tests.runtime.duties.outbox_world import SETTINGS, simulate


@dataclass(frozen=True)
class Product:
    number: int


@dataclass
class Post:
    replies: list["Post"]


def thread(depth):
    post = Post([])
    for _ in range(depth - 1):
        post = Post([post])
    return post


def holding(item_type, make_item):
    class Holder(Machine):
        unpaid: dict[str, item_type] = {}  # noqa: RUF012

        def order(self) -> None:
            self.unpaid["x"] = make_item()

        @outbox("unpaid")
        def charged(self, key: str, item: item_type, result: str) -> None: ...

    return Holder


@pytest.mark.parametrize(
    ("item_type", "make_item"),
    [
        (deque[int], lambda: deque([1, 2], maxlen=3)),
        (defaultdict[str, int], lambda: defaultdict(lambda: 5, a=1)),
        (Decimal, lambda: 5),
        (tuple[int, ...], lambda: [1, 2]),
        (Post, lambda: thread(63)),
    ],
    ids=["maxlen", "factory", "number", "sequence", "deepest"],
)
def test_item_is_recorded_although_encoding_changes_it(item_type, make_item):
    kind = holding(item_type, make_item)

    async def scenario(members):
        await members["a"].call(kind.order)
        await asyncio.sleep(0.5)
        assert (members.keys(), members.statistics().pending) == (["x"], 0)

    simulate(scenario, kind=kind)


@pytest.mark.parametrize(
    ("item_type", "make_item", "text"),
    [
        (dict[Product, int], lambda: {Product(1): 2}, "a dict whose keys are records"),
        (str, lambda: "x" * SETTINGS.max_change_bytes, "max_change_bytes is 65536"),
        (str, lambda: "x" * (SETTINGS.max_change_bytes - 10), "max_change_bytes is 65536"),
        (list[Post], lambda: [thread(63)], "nested deeper than 128"),
    ],
    ids=["record-keys", "large", "large-with-its-call", "deep"],
)
@pytest.mark.essential
def test_item_that_cannot_be_an_argument_is_not_performed(item_type, make_item, text, caplog):
    kind = holding(item_type, make_item)

    async def scenario(members):
        await members["a"].call(kind.order)
        await asyncio.sleep(0.5)
        assert not members.requests
        assert "no call could record it" in members.statistics().problem

    simulate(scenario, kind=kind)
    assert text in caplog.text
