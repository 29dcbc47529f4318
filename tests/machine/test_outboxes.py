"""``@outbox``: its declaration, and which calls of its method take effect."""

import math
from dataclasses import dataclass, field
from decimal import Decimal
from uuid import UUID

import msgspec
import pydantic
import pytest

from clusterconsensus import Machine, SettingsError, outbox, query
from clusterconsensus.codec.models import decode_as, encode
from clusterconsensus.machine.methods.outboxes import Outbox, logged_form, outboxes_of
from clusterconsensus.runtime.versions.replay.fingerprint import fingerprint
from clusterconsensus.simulation import OwnWorkload, draw, run


class Post(Machine):
    unsent: dict[str, str] = {}  # noqa: RUF012
    sent: list[str] = []  # noqa: RUF012

    def write(self, key: str, text: str) -> None:
        self.unsent[key] = text

    @outbox("unsent")
    def mailed(self, key: str, text: str, receipt: str = "default") -> None:
        self.sent.append(receipt)
        if receipt == "raise":
            raise KeyError(key)


def holding(item_type, item, key_type=str, key="x"):
    class Holder(Machine):
        items: dict[key_type, item_type] = {}  # noqa: RUF012

        @outbox("items")
        def done(self, key: key_type, item: item_type, result: None) -> None: ...

    holder = Holder()
    holder.items[key] = item
    assert outboxes_of(holder) == (Outbox("done", "items", 1),)
    return holder


@pytest.mark.essential
def test_result_takes_effect_once_and_only_for_the_pending_item():
    post = Post()
    post.write("x", "new")
    post.mailed("x", "old", "for an old value")
    post.mailed("y", "new", "for another key")
    assert (post.unsent, post.sent) == ({"x": "new"}, [])
    post.mailed("x", "new", "first")
    post.mailed("x", "new", "second")
    assert (post.unsent, post.sent) == ({}, ["first"])


def test_item_of_a_plain_class_is_removed_although_the_method_raises():
    class PlainPost(Post, atomic_since=None):
        pass

    post = PlainPost()
    post.write("x", "text")
    with pytest.raises(KeyError):
        post.mailed("x", "text", "raise")
    assert not post.unsent


def test_method_accepts_named_and_omitted_arguments():
    post = Post()
    post.unsent = {"x": "1", "y": "2"}
    post.mailed(receipt="named", text="1", key="x")
    post.mailed("y", "2")
    assert post.sent == ["named", "default"]


@dataclass(eq=False)
class WithoutEquality:
    amount: float


@dataclass
class PartlyCompared:
    attempt: int = field(compare=False)


class Model(pydantic.BaseModel):
    tags: set[str]


@dataclass(frozen=True)
class Key:
    number: int


@pytest.mark.parametrize(
    ("item_type", "stored", "other"),
    [
        (WithoutEquality, WithoutEquality(1), WithoutEquality(2)),
        (PartlyCompared, PartlyCompared(1), PartlyCompared(2)),
        (tuple[float, ...], [1, 2], (2.0, 1.0)),
        (Decimal, 5, Decimal(6)),
        (float, math.nan, 0.0),
        (Model, Model(tags=set("abcdef")), Model(tags=set("abc"))),
        (dict[Key, int], {Key(1): 1}, {Key(1): 2}),
    ],
)
def test_members_with_and_without_a_snapshot_match_the_same_items(item_type, stored, other):
    logged = decode_as(encode(stored), item_type)
    for held in (stored, decode_as(encode(stored), item_type)):
        holder = holding(item_type, held)
        holder.done("x", other, None)
        assert holder.items
        holder.done("x", logged, None)
        assert not holder.items


def test_order_of_a_dict_and_an_item_of_none_do_not_matter():
    for holder, item in [
        (holding(dict[str, int], {"a": 1, "b": 2}), {"b": 2, "a": 1}),
        (holding(None, None), None),
    ]:
        assert logged_form(holder, Outbox("done", "items", 1), "x", 100) == holder.items["x"]
        holder.done("x", item, None)
        assert not holder.items


@pytest.mark.parametrize(
    ("key_type", "key", "item"), [(str, "x", None), (str, 1, 1), (UUID, str(UUID(int=1)), 1)]
)
def test_item_that_no_logged_call_could_match_is_detected(key_type, key, item):
    with pytest.raises(TypeError, match="its key or value"):
        logged_form(holding(int, item, key_type, key), Outbox("done", "items", 1), key, 100)


async def asynchronous(self, key, item, result): ...


def _private(self, key, item, result): ...


@pytest.mark.parametrize(
    ("declare", "text"),
    [
        (lambda: outbox(Post.write), "needs the name of a dict"),
        (lambda: outbox("unsent", since_version=0), "positive integer"),
        (lambda: outbox("unsent")(asynchronous), "without 'async'"),
        (lambda: outbox("unsent")(_private), "must be public"),
        (lambda: outbox("unsent")(Post.write), r"\(self, key, item, result\)"),
        (lambda: outbox("unsent")(lambda self, key, item, *rest: None), "must take"),
    ],
)
def test_invalid_declaration_is_refused(declare, text):
    with pytest.raises(TypeError, match=text):
        declare()


def with_method(decorate, key=str, item=str, returned=None, base=Machine):
    def done(self, key: key, item: item, result) -> returned: ...

    annotations = {"items": dict[str, str], "names": list[str]}
    members = {"__annotations__": annotations, "items": {}, "names": [], "done": decorate(done)}
    return type("Wrong", (base,), members)


class Overriding(Post):
    def mailed(self, key, text, receipt): ...


class Aliased(Post):
    posted = Post.mailed


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (with_method(outbox("missing")), "must have the attribute 'missing: dict"),
        (with_method(outbox("names")), "must have the attribute 'names: dict"),
        (with_method(outbox("items"), key=int), "must be annotated"),
        (with_method(outbox("items"), item=bytes), "must be annotated"),
        (with_method(outbox("items"), item="Undefined"), "undefined at run time"),
        (with_method(outbox("items"), returned=int), "must return None"),
        (with_method(outbox("items"), base=object), "inherit from Machine"),
        (with_method(outbox("items", since_version=2)), "raise the version"),
        (with_method(outbox("unsent"), base=Post), "has two methods"),
        (with_method(lambda method: query(outbox("items")(method))), "remove its @query"),
        (Overriding, "overrides a method with @outbox"),
        (Aliased, "another name for mailed"),
    ],
)
def test_outbox_that_could_never_work_is_refused(kind, text):
    with pytest.raises(SettingsError, match=text):
        outboxes_of(kind())


def test_fingerprint_follows_the_body_and_the_attribute_but_not_the_calls():
    def made(attribute, step):
        class Counter(Machine):
            first: dict[str, int] = {"x": 1}  # noqa: RUF012
            second: dict[str, int] = {}  # noqa: RUF012
            count: int = 0

            @outbox(attribute)
            def done(self, key: str, item: int, result: None) -> None:
                self.count += step

        return Counter

    kind = made("first", 1)
    before = fingerprint(kind())
    kind().done("x", 1, None)
    assert fingerprint(kind()) == before == fingerprint(made("first", 1)())
    assert before not in (fingerprint(made("second", 1)()), fingerprint(made("first", 2)()))


@pytest.mark.slow
def test_simulator_without_a_handler_says_so_and_records_only_the_results_of_its_workload():
    receipts = set()

    class Observed(Machine):
        unsent: dict[str, str] = {}  # noqa: RUF012

        def write(self, key: str, text: str) -> None:
            self.unsent[key] = text

        @outbox("unsent")
        def mailed(self, key: str, text: str, receipt: str) -> None:
            receipts.add((key, receipt))

    def any_call(rng):
        if rng.random() < 0.5:
            return ["write", [rng.choice("xy"), "text"], {}]
        return ["mailed", ["x", "text", "guessed"], {}]

    plan = msgspec.structs.replace(draw(1), seconds=3.0)
    with pytest.warns(UserWarning, match="the outbox Observed.unsent is not tested"):
        assert run(plan, workload=OwnWorkload(Observed, any_call)).violation is None
    assert receipts == {("x", "guessed")}
