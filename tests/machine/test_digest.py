"""Digests are equal for equal states, differ for different ones, and tolerate other versions."""

import os
import re
import sys
from collections import OrderedDict, deque, namedtuple
from copy import deepcopy
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from functools import cached_property
from ipaddress import IPv6Address, IPv6Interface, IPv6Network
from itertools import combinations, permutations
from pathlib import Path
from random import Random
from typing import Any, NamedTuple, NotRequired, TypedDict
from uuid import UUID

import msgspec
import pytest
from pydantic import BaseModel, HttpUrl, SecretStr, create_model

from clusterconsensus import Machine
from clusterconsensus.feature_levels import FEATURE_LEVEL, LINKS_LEVEL
from clusterconsensus.machine.digests import digest
from clusterconsensus.machine.digests.digest import digest_steps
from tests.codec.values import Colour, Crate, Maker, Size
from tests.harness.commands import process_output
from tests.machine.digesting import digests, of, run_steps, shared_differences
from tests.machine.helpers import Account, Bank, holding, restarted, untyped


@dataclass
class Order:
    item: str
    paid: int = 0

    @cached_property
    def label(self):
        return self.item.upper()


@dataclass
class Refund:
    item: str
    paid: int = 0


@dataclass
class Opened:
    pass


@dataclass
class Closed:
    pass


@dataclass
class Node:
    value: int = 0
    left: "Node | None" = None
    right: "Node | None" = None


@dataclass(eq=False)
class Peer:
    others: Any = field(default_factory=set)


class Profile(BaseModel, extra="allow"):
    link: HttpUrl | None = None
    key: SecretStr | None = None
    path: Path | None = None
    recent: deque[float] = deque()
    seen: deque[datetime] = deque()
    _draft: bool = False


def random_digests(*, backwards=False):
    return [of(Maker(Random(seed), backwards=backwards).value()) for seed in range(300)]


def test_keys_name_attributes_and_fields():
    class Shop(Machine):
        orders: dict[int, Order] = {1: Order("tea")}  # noqa: RUF012
        sold: int = 0

    found = digests(Shop())
    assert set(found) == {"orders", "orders/Order.item", "orders/Order.paid", "sold"}
    assert all(0 <= each < 2**64 for each in found.values())


def test_digests_are_the_same_in_every_release():
    moment = datetime(2030, 1, 2, tzinfo=UTC)
    scalars = [None, True, 1, 0.5, "ä", b"x", moment, Decimal("1.5"), UUID(int=7), Colour.RED]
    value = {"a": scalars, 2: (Order("tea"), {Crate(1)}, Node(left=Node()))}
    assert run_steps(holding(Any, value), LINKS_LEVEL - 1)[0] == {
        "value": 289246411268464896,
        "value/#720cb40f": 9601207917254171122,
        "value/#720cb40f/Node.left": 4977292820873478400,
        "value/#720cb40f/Node.left/#9f5b961c": 18347601984355179339,
        "value/#720cb40f/Node.right": 2001963994776557361,
        "value/#720cb40f/Node.value": 12083246578367952849,
        "value/#720cb40f/Order.item": 180315058174662436,
        "value/#720cb40f/Order.paid": 18021050971673030649,
    }


@pytest.mark.slow
def test_digests_do_not_depend_on_the_hash_seed():
    program = (
        "from tests.machine.test_digest import random_digests\n"
        "print([sorted(each.items()) for each in random_digests()])"
    )
    expected = str([sorted(each.items()) for each in random_digests()])
    for seed in "12":
        environment = {**os.environ, "PYTHONHASHSEED": seed}
        output = process_output([sys.executable, "-c", program], env=environment, text=True)
        assert output.strip() == expected


@pytest.mark.slow
def test_digests_do_not_depend_on_set_order_or_batches(monkeypatch):
    expected = random_digests()
    assert random_digests(backwards=True) == expected
    for size in (1, 3):
        monkeypatch.setattr(digest, "BATCH_OBJECTS", size)
        assert random_digests() == expected


def test_slow_and_fast_paths_agree(monkeypatch):
    items = ["", "a", "\ud800", "ä" * (digest.TEXT_SLICE + 1), 1, 2**70, b"", b"b" * 300_000]
    value = [items, dict.fromkeys(items), set(items)]
    expected = of(value)
    monkeypatch.setattr(digest, "BATCH_OBJECTS", 1)
    assert of(value) == expected


@pytest.mark.slow
def test_restored_random_state_has_equal_digests():
    for seed in range(100):
        rng, made, bank = Random(seed), [], Bank()
        for number in range(rng.randrange(20)):
            bank.newest = Account(rng.choice([1, 1.5]), [untyped(rng, made)])
            bank.accounts[number] = bank.newest
            bank.rates.add(rng.choice([number, number + 0.5]))
        bank.notes = untyped(rng, made)
        assert digests(restarted(bank)) == digests(bank), seed


def test_restored_model_has_equal_digests():
    moment = datetime(2030, 1, 1, tzinfo=timezone(timedelta(hours=2)))
    profile = Profile(link="https://example.org", key="secret", path="/a", since=[moment])
    profile.recent.append(1)
    profile.seen.append(moment)
    machine = holding(Profile, profile)
    assert digests(restarted(machine)) == digests(machine)


def test_equal_values_have_equal_digests():
    cached, private, shared = Order("tea"), Profile(), [1]
    assert cached.label
    private._draft = True
    reordered = OrderedDict(a=1, b=2)
    reordered.move_to_end("a")
    for one, other in [
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        (OrderedDict(a=1, b=2), reordered),
        ([float("nan"), {float("nan")}], [-float("nan"), {-float("nan")}]),
        ([0.0, Decimal("1.5"), Decimal(0)], [-0.0, Decimal("1.50"), Decimal("-0.0")]),
        ([shared, [shared]], [[1], [[1]]]),
        (cached, Order("tea")),
        (private, Profile(link=None)),
        (object(), object()),
    ]:
        assert of(one) == of(other), one


def test_whole_numbers_have_one_digest_whatever_their_type():
    assert of(7) == of(7.0) == of(Decimal("7.00"))


def test_different_values_have_different_digests():
    moment = datetime(2030, 1, 1, 12, tzinfo=UTC)
    values = [
        *(None, False, True, 0, 1, 1.5, 2**70, 2**70 + 1, "", "1", b"1", "\ud800", "\ud801"),
        *(
            float("nan"),
            Size.SMALL,
            *Colour,
            "red",
            Decimal("1.5"),
            Decimal(9),
            UUID(int=1),
            1j,
            2j,
        ),
        *(moment, moment.astimezone(timezone(timedelta(hours=1))), moment.replace(tzinfo=None)),
        *(date(2030, 1, 1), time(12), timedelta(1), timedelta(2), Fraction(1, 3), Fraction(2, 3)),
        *(Path("a"), Path("b"), re.compile("a"), re.compile("b"), SecretStr("a"), SecretStr("b")),
        *(HttpUrl("http://a.example"), HttpUrl("http://b.example"), object(), msgspec.UNSET),
        *(IPv6Address("::"), IPv6Address("::1"), IPv6Interface("::1/64"), IPv6Network("::/0")),
        *([], (), {}, set(), deque(), [[]], [None], [1, 2], [2, 1], [[1], [2]], [[1, 2], []]),
        *(deque([1, 2]), deque([2, 1]), {1: 2}, {2: 1}, {1: 1, 2: 2}, {1: 2, 2: 1}, {1}, {2}),
        *({(1, 2), (3, 4)}, {(1, 4), (3, 2)}, [{1}, {2}], [{2}, {1}], {frozenset([1, 2])}),
        {Crate(1, 1): "a", Crate(1, 2): "b"},
        {Crate(1, 1): "b", Crate(1, 2): "a"},
        *([Order("a", 1), Order("b", 2)], [Order("a", 2), Order("b", 1)], Order("a"), Refund("a")),
        *([Order("a"), Refund("a")], [Refund("a"), Order("a")], Opened(), Closed()),
        *(Node(left=Node(left=Node())), Node(left=Node(right=Node())), Node(left=Node(1))),
        *(Profile(), Profile(a=1), Profile(a=2), namedtuple("Plain", "a")(1)),
        *(namedtuple("Plain", "a")(2), "x" * 600_000, "x" * 599_999 + "y"),
    ]
    for (one, first), (other, second) in combinations([(each, of(each)) for each in values], 2):
        assert first != second, (one, other)


@pytest.mark.slow
def test_every_permutation_has_its_own_digest():
    for make in (list, lambda order: dict(enumerate(order))):
        assert len({of(make(order))["value"] for order in permutations(range(6))}) == 720


@pytest.mark.slow
def test_random_change_of_a_large_state_is_detected():
    rng = Random(1)
    orders = {number: Order(f"item {number}", number) for number in range(2_500)}
    before = of(orders)
    for _ in range(30):
        one, other = (orders[number] for number in rng.sample(range(2_500), 2))
        one.paid, other.paid = other.paid, one.paid
        before, previous = of(orders), before
        assert shared_differences(before, previous) == {"value/Order.paid"}


def versions_of_order():
    old, new = [("item", str)], [("note", str), ("item", str)]
    return [
        [make("Order", fields) for fields in (old, new)]
        for make in (
            lambda name, fields: make_dataclass(name, fields, frozen=True),
            lambda name, fields: msgspec.defstruct(name, fields, frozen=True),
            lambda name, fields: create_model(name, __config__={"frozen": True}, **dict(fields)),
            NamedTuple,
        )
    ]


@pytest.mark.parametrize(("old", "new"), versions_of_order())
def test_field_of_one_version_affects_no_shared_key(old, new):
    before, after = old(item="tea"), new(item="tea", note="gift")
    for hold in (lambda x: [x], lambda x: {"a": x}, lambda x: {x}, lambda x: {(1, x): Refund("a")}):
        one, other = of(hold(before)), of(hold(after))
        assert "value" in one.keys() & other.keys()
        assert not shared_differences(one, other)
    assert shared_differences(of([old(item="ale")]), of([after])) == {"value/Order.item"}


def test_renamed_class_affects_no_shared_key():
    old, new = (make_dataclass(name, ["item"], frozen=True) for name in ("Order", "Purchase"))
    for hold in (lambda x: [x], lambda x: {x: 1}, lambda x: Node(left=x)):
        assert not shared_differences(of(hold(old("tea"))), of(hold(new("tea"))))


def test_recursive_field_of_one_version_affects_no_shared_key():
    old = make_dataclass("Node", ["value", "left"])
    one = of(old(1, old(2, old(3, None))))
    other = of(Node(1, Node(2, Node(3), right=Node(4, Node(5)))))
    assert "value/Node.value" in one.keys() & other.keys()
    assert not shared_differences(one, other)


def test_extra_that_is_a_field_of_another_version_affects_no_shared_key():
    old = create_model("Note", __config__={"extra": "allow"})
    new = create_model("Note", __config__={"extra": "allow"}, text=str)
    assert not shared_differences(of(old(text="a", more=1)), of(new(text="a", more=1)))


def test_typed_dict_key_of_one_version_affects_no_shared_key():
    class Old(TypedDict):
        x: int

    class New(Old):
        y: NotRequired[int]

    assert not shared_differences(of([{"x": 1}], list[Old]), of([{"x": 1, "y": 2}], list[New]))
    assert shared_differences(of([{"x": 1}], list[Old]), of([{"x": 2}], list[Old]))


@pytest.mark.slow
def test_recursive_values_have_few_keys():
    def tree(depth):
        return Node(depth, tree(depth - 1), tree(depth - 1)) if depth else None

    assert of(tree(10)).keys() == of(tree(3)).keys()
    chain = None
    for _ in range(3_000):
        chain = Crate(chain)
    assert len(of(chain)) < 30


def cycles():
    doubled, peer, ring = [], Peer(), [Node() for _ in range(1_500)]
    doubled += [doubled, doubled]
    peer.others.add(peer)
    for node, following in zip(ring, ring[1:] + ring[:1], strict=True):
        node.left = node.right = following
    shop = {"history": list(range(5_000))}
    shop["orders"] = [Peer(shop) for _ in range(5_000)]
    return [doubled, peer, ring, shop]


@pytest.mark.parametrize(
    ("index", "level"),
    [(0, FEATURE_LEVEL), (1, FEATURE_LEVEL), (2, LINKS_LEVEL - 1), (3, FEATURE_LEVEL)],
)
@pytest.mark.usefixtures("without_collections")
def test_cycle_is_reported_after_few_steps(index, level):
    steps = digest_steps(holding(Any, cycles()[index]), level)
    with pytest.raises(ValueError, match=r"Holder\.value: it contains itself"):
        list(zip(range(50), steps, strict=False))


def test_shared_objects_are_not_a_cycle():
    nodes = [Node()]
    for number in range(1, 50):
        nodes.append(Node(number, nodes[number // 2]))
    assert of(nodes) == of([deepcopy(node) for node in nodes])


@pytest.mark.parametrize(
    "make",
    [
        lambda: list(range(100_000)),
        lambda: set(range(100_000)),
        lambda: {"a": dict.fromkeys(range(100_000))},
        lambda: [Order("tea")] * 50_000,
        lambda: {(number, "a") for number in range(10_000)},
        lambda: "x" * 20_000_000,
        lambda: [b"x" * 100_000] * 200,
    ],
)
def test_large_value_is_split_into_steps(make):
    assert run_steps(holding(Any, make()))[1] >= 20
