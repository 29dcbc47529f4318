"""Records that refer to each other are saved once, restored with their sharing, and digested."""

from collections import deque
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime, timedelta, timezone
from typing import Any

import attrs
import msgspec
import pydantic
import pytest

from clusterconsensus import Machine
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.feature_levels import FEATURE_LEVEL, LINKS_LEVEL, OWN_SNAPSHOT_LEVEL
from clusterconsensus.machine.base import snapshot_at, snapshot_steps
from clusterconsensus.machine.digests import graphs
from clusterconsensus.machine.snapshots import encoder, links
from clusterconsensus.runtime.offline_applier import OfflineApplier
from tests.machine.digesting import digests, of, run_steps, shared_differences
from tests.machine.helpers import holding, restarted
from tests.machine.linked import Plain, family, graph, installed, thread

OLD_LEVEL = LINKS_LEVEL - 1


@dataclass(frozen=True, slots=True, eq=False)
class Sealed:
    amount: float = 0
    parent: Sealed | None = None
    children: list[Sealed] = field(default_factory=list)


class Packed(msgspec.Struct, array_like=True, eq=False):
    amount: float = 0
    parent: Packed | None = None
    children: list[Packed] = []


@attrs.define(eq=False)
class Defined:
    amount: float = 0
    parent: Defined | None = None
    children: list[Defined] = attrs.Factory(list)


class Model(pydantic.BaseModel):
    amount: float = 0
    parent: Model | None = None
    children: list[Model] = []


class Bounded(pydantic.BaseModel):
    amount: float = pydantic.Field(0, ge=0)
    parent: Bounded | None = None
    children: list[Bounded] = pydantic.Field([], max_length=100)


@dataclass(eq=False)
class Hooked:
    amount: float = 0
    parent: Hooked | None = None

    def __post_init__(self):
        assert self.parent is None or self.parent.amount >= 0


@dataclass
class Account:
    name: str


@dataclass
class Order:
    account: Account


LINKABLE = [Plain, Sealed, Packed, Defined, Model, Bounded]


def machine_with(retired=(), **annotations):
    namespace = {"__annotations__": annotations, **dict.fromkeys(annotations)}
    return type("Forum", (Machine,), namespace, retired=retired)()


def post_class(name="Post", *, hook=None, **more):
    """Return one version of a recursive dataclass."""
    fields = [("amount", float, 0), ("parent", Any, None), *((k, *v) for k, v in more.items())]
    kind = make_dataclass(name, fields, namespace={"__post_init__": hook} if hook else {}, eq=False)
    kind.__annotations__ = {each[0]: each[1] for each in fields} | {"parent": kind | None}
    return kind


@pytest.mark.essential
@pytest.mark.parametrize("kind", LINKABLE)
def test_chain_of_records_is_restored(kind):
    last = thread(kind, 1_100)[1_099]
    assert graph(restarted(holding(kind, last)).value) == graph(last)


@pytest.mark.parametrize("kind", LINKABLE)
def test_replies_that_refer_to_their_parents_are_saved_once(kind):
    machine = holding(dict[int, kind], thread(kind, 200))
    assert len(machine.snapshot()) < 200 * 100
    assert graph(restarted(machine).value) == graph(machine.value)


@pytest.mark.slow_with(step=[10])
@pytest.mark.parametrize("kind", LINKABLE)
@pytest.mark.parametrize("step", [10, 4_000])
def test_random_graph_with_cycles_is_restored_exactly(monkeypatch, kind, step):
    monkeypatch.setattr(encoder, "STEP_OBJECTS", step)
    for seed in range(2):
        machine = holding(dict[int, kind], family(kind, seed))
        after = restarted(machine)
        assert graph(after.value) == graph(machine.value), seed
        assert after.snapshot() == machine.snapshot(), seed
        assert digests(after) == digests(machine), seed


@pytest.mark.parametrize(
    ("annotation", "hold"),
    [
        (frozendict[str, Plain], lambda node: frozendict(a=node, b=node)),
        (deque[Plain], lambda node: deque([node, node])),
        (tuple[Plain, int], lambda node: (node, 1)),
        (list[list[Plain]], lambda node: [node.children, node.children]),
    ],
)
def test_cycle_is_restored_in_any_container(annotation, hold):
    root = Plain()
    root.children.append(Plain(1.0, root))
    machine = holding(annotation, hold(root))
    assert graph(restarted(machine).value) == graph(machine.value)


def test_shared_record_of_an_ordinary_class_is_saved_once():
    account = Account("x" * 1_000)
    machine = holding(list[Order], [Order(account) for _ in range(100)])
    assert len(machine.snapshot()) < 4_000
    assert graph(restarted(machine).value) == graph(machine.value)


@dataclass(eq=False)
class Player:
    marks: Any = ()


@dataclass(frozen=True, eq=False)
class Token:
    marks: Any = ()


class Seat(msgspec.Struct, frozen=True, eq=False):
    marks: Any = ()


@pytest.mark.essential
@pytest.mark.parametrize("kind", [Player, Token, Seat])
@pytest.mark.parametrize("level", [OLD_LEVEL, FEATURE_LEVEL])
def test_member_of_a_set_and_key_stay_the_object_that_is_held_elsewhere(monkeypatch, kind, level):
    monkeypatch.setattr(encoder, "STEP_OBJECTS", 20)
    machine = machine_with(
        online=set[kind], every=list[kind], pairs=frozenset[tuple[int, kind]], rank=dict[kind, int]
    )
    every = machine.every = [kind((number % 3,)) for number in range(20)]  # with twins
    machine.online = {*every[:12], kind((0,))}
    machine.pairs = frozenset({(1, every[0]), (1, every[3]), (2, every[19])})
    machine.rank = {every[1]: 1, every[18]: 2}
    after = installed(type(machine)(), snapshot_at(machine, level))
    every = after.every
    assert [each.marks for each in every] == [each.marks for each in machine.every]
    assert [each in after.online for each in every] == [True] * 12 + [False] * 8
    assert len(after.online) == 13
    assert after.pairs == {(1, every[0]), (1, every[3]), (2, every[19])}
    assert after.rank == {every[1]: 1, every[18]: 2}


class Wrapping(Machine, atomic_since=None):
    tokens: list[Token] = []  # noqa: RUF012
    online: set[Player] = set()  # noqa: RUF012
    host: Player | None = None

    def snapshot(self):
        return super().snapshot()


@pytest.mark.essential
@pytest.mark.parametrize("level", [OWN_SNAPSHOT_LEVEL - 1, OWN_SNAPSHOT_LEVEL])
def test_own_snapshot_that_calls_the_inherited_one_keeps_shared_records_from_its_level(level):
    machine = Wrapping()
    machine.tokens = [Token()] * 2
    machine.host = Player()
    machine.online = {machine.host}
    applier = OfflineApplier(machine, MsgpackCodec())
    applier.level, applier.version = level, 1
    after = installed(Wrapping(), applier.capture().state)
    is_shared = [after.tokens[0] is after.tokens[1], after.host in after.online]
    assert is_shared == [level >= OWN_SNAPSHOT_LEVEL] * 2


def test_frozen_record_that_is_compared_by_identity_stays_one_object():
    one, other, twin = restarted(holding(list[Token], [Token()] * 2 + [Token()])).value
    assert one == other != twin


def test_shared_member_of_a_set_survives_an_added_field():
    old = make_dataclass("Player", [("name", str)], eq=False)
    new = make_dataclass("Player", [("name", str), ("score", int, 0)], eq=False)
    machine = machine_with(online=set[old], best=old)
    machine.best = old("ada")
    machine.online = {old("bob"), machine.best}
    after = installed(machine_with(online=set[new], best=new), machine.snapshot())
    assert after.best in after.online


def test_state_without_sharing_has_the_bytes_of_level_10():
    machine = holding(list[Plain], [Plain(1.5, children=[Plain()]) for _ in range(50)])
    assert snapshot_at(machine, FEATURE_LEVEL) == snapshot_at(machine, OLD_LEVEL)


def test_level_10_gets_no_links_and_nothing_that_its_release_cannot_load():
    machine = holding(dict[int, Plain], thread(Plain, 5))
    assert b"(rows)" not in snapshot_at(machine, OLD_LEVEL)
    with pytest.raises(TypeError, match=r"Holder\.value is nested more than 300 levels"):
        snapshot_at(holding(Plain, thread(Plain, 400)[399]), OLD_LEVEL)


@pytest.mark.essential
def test_chain_with_a_hook_is_restored_or_refused():
    last = thread(Hooked, 600)[599]
    assert graph(restarted(holding(Hooked, last)).value) == graph(last)
    with pytest.raises(TypeError, match="nested too deeply"):
        holding(Hooked, thread(Hooked, 1_200)[1_199]).snapshot()


def test_chain_beyond_the_depth_of_the_decoder_is_refused(monkeypatch):
    monkeypatch.setattr(encoder, "STEP_OBJECTS", 50)
    monkeypatch.setattr(encoder, "MAX_DEPTH", 100)
    with pytest.raises(TypeError, match="nested more than 100 levels"):
        holding(Hooked, thread(Hooked, 200)[199]).snapshot()


@pytest.mark.usefixtures("without_collections")
def test_cycle_through_a_hook_is_refused_with_its_cause():
    node = Hooked()
    node.parent = node
    with pytest.raises(TypeError, match=r"Holder\.value .* in a cycle.* key instead"):
        holding(Hooked, node).snapshot()


def test_large_graph_is_searched_and_encoded_in_short_steps(monkeypatch):
    monkeypatch.setattr(encoder, "STEP_OBJECTS", 100)
    monkeypatch.setattr(links, "STEP_OBJECTS", 100)

    def steps():
        chunks = yield from snapshot_steps(holding(dict[int, Plain], thread(Plain, 500)))
        assert max(map(len, chunks)) < 2_000

    assert len(list(steps())) > 50


def test_later_version_renames_the_class_and_adds_a_field():
    old, new = post_class(), post_class("Reply", likes=(int, 7))
    data = holding(dict[int, old], thread(old, 3)).snapshot()
    posts = installed(holding(dict[int, new], None), data).value
    assert posts[2].parent is posts[1]
    assert (type(posts[0]), posts[0].likes, repr(posts[0].amount)) == (new, 7, "0")


def test_hook_of_a_later_version_sees_only_complete_records():
    seen = []
    old = post_class()
    new = post_class(hook=lambda self: seen.append(self.parent and self.parent.amount))
    posts = thread(old, 4)
    reverse = holding(list[old], [*reversed(posts.values())])
    installed(holding(list[new], None), reverse.snapshot())
    assert seen == [None, 0, 1.5, 2.5]
    posts[0].parent = posts[3]
    with pytest.raises(TypeError, match="Post records refer to each other in a cycle"):
        installed(holding(list[new], None), reverse.snapshot())


def test_removed_field_of_linked_records_must_be_retired():
    old, new = post_class(author=(Account | None, None)), post_class()
    posts = thread(old, 3)
    posts[0].author = posts[1].author = Account("ada")
    data = holding(dict[int, old], posts).snapshot()
    with pytest.raises(TypeError, match="Post has no field 'author'"):
        installed(machine_with(value=dict[int, new]), data)
    after = installed(machine_with(["Post.author"], value=dict[int, new]), data).value
    assert after[2].parent is after[1]


def test_links_do_not_load_as_untyped_data():
    data = holding(dict[int, Plain], thread(Plain, 3)).snapshot()
    with pytest.raises(TypeError, match="linked Plain records, and this version has no such"):
        installed(holding(dict[int, Any], None), data)


def test_removed_attribute_keeps_its_linked_records_for_a_rollback():
    machine = machine_with(tree=dict[int, Plain], orders=list[Order])
    machine.tree = family(Plain, 0)
    machine.orders = [Order(Account("secret"))] * 2
    without = installed(machine_with(orders=list[Order]), machine.snapshot())
    without.orders = []
    data = restarted(without).snapshot()
    assert b"secret" not in data
    assert graph(installed(type(machine)(), data).tree) == graph(machine.tree)
    with pytest.raises(TypeError, match="tree seems to have been renamed to 'forest'"):
        installed(machine_with(forest=dict[int, Plain], orders=list[Order]), machine.snapshot())


def test_frozendict_keeps_the_types_zones_and_sharing_of_its_values():
    moment = datetime(2030, 1, 1, tzinfo=timezone(timedelta(hours=9)))
    shared = [moment, (1, 2)]
    for annotation in (frozendict[str, Any], dict[str, Any], Any):
        for count in (2, 2_500):
            value = frozendict({str(n): n for n in range(count)}, a=shared, b=shared)
            assert graph(restarted(holding(annotation, value)).value) == graph(value)
    with pytest.raises(TypeError, match="frozendict that would change"):
        snapshot_at(holding(frozendict[str, Any], frozendict(a=(1, 2))), OLD_LEVEL)


def test_digest_looks_into_a_frozendict_from_its_level_on():
    for hold in (lambda x: frozendict(a=x), lambda x: {frozendict(a=x)}):
        one, other = holding(Any, hold(1)), holding(Any, hold(2))
        assert shared_differences(digests(one), digests(other))
        assert run_steps(one, OLD_LEVEL)[0] == run_steps(other, OLD_LEVEL)[0]


@pytest.mark.parametrize("kind", [Plain, Sealed])
def test_digest_of_a_graph_ignores_order_and_finds_each_change(kind):
    for value in (family(kind, 1), thread(kind, 30)):
        expected = of(value)
        assert of(dict(reversed(value.items()))) == expected
        node = value[len(value) - 1]
        while node := node.parent:
            before = node.amount
            object.__setattr__(node, "amount", -1)
            assert shared_differences(of(value), expected)
            object.__setattr__(node, "amount", before)


def test_digest_of_a_tree_finds_each_change_in_every_batch(monkeypatch):
    nodes = [Plain()]
    for number in range(30):
        nodes.append(Plain(number))
        nodes[number // 4].children.append(nodes[-1])
    expected = of(nodes[0])
    monkeypatch.setattr(graphs, "BATCH_PARTS", 3)
    assert of(nodes[0]) == expected
    for node in nodes:
        node.amount += 1
        assert shared_differences(of(nodes[0]), expected)
        node.amount -= 1
    nodes[2].children.reverse()
    assert shared_differences(of(nodes[0]), expected)


def test_digest_finds_a_change_far_inside_a_cycle():
    ring = thread(Plain, 30)
    ring[0].parent = ring[29]
    before = of(ring[0])
    ring[15].amount = -1
    assert shared_differences(of(ring[0]), before)


def test_digest_finds_a_record_that_has_moved_to_another_parent():
    root = Plain()
    root.children += (Plain(1, root), Plain(2, root))
    one, other = root.children
    one.children.append(Plain(3, one))
    before = of(root)
    other.children.append(one.children.pop())
    other.children[0].parent = other
    assert shared_differences(of(root), before)


def test_digest_takes_linear_work_and_ignores_whether_frozen_records_are_shared():
    posts = thread(Sealed, 300)
    assert run_steps(holding(Any, posts))[1] < 10
    copies = {number: thread(Sealed, number + 1)[number] for number in range(20)}
    assert of(copies) == of(thread(Sealed, 20))


def test_versions_with_other_references_agree_on_the_digests_that_both_have():
    old, new = post_class(), post_class(likes=(int, 0))
    one = machine_with(posts=dict[int, old])
    other = machine_with(newest=new | None, posts=dict[int, new])
    one.posts, other.posts = thread(old, 5), thread(new, 5)
    other.newest = other.posts[4]
    assert "posts/Post.amount" in digests(one).keys() & digests(other).keys()
    assert not shared_differences(digests(one), digests(other))
