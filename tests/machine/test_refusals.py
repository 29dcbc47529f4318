"""A ``Refusal`` reaches its caller as its own class, and is not logged."""

import asyncio
import contextlib
import copy
import math
import pickle
import sys
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from fractions import Fraction
from http import HTTPStatus
from pathlib import PurePath
from types import SimpleNamespace
from typing import ClassVar

import attrs
import msgspec
import pydantic
import pytest

from clusterconsensus import (
    ApplyError,
    Committed,
    Machine,
    OutcomeUnknownError,
    Participant,
    QueryError,
    Refusal,
    SettingsError,
    calls,
    query,
    sync,
)
from clusterconsensus.calls import outcomes, refusals
from clusterconsensus.client import Client
from clusterconsensus.feature_levels import REFUSAL_LEVEL
from clusterconsensus.participant.validation import check_replicable
from clusterconsensus.transport.http import HttpTransport
from tests.harness.ports import Ports
from tests.participant.helpers import STEADY, Book, cluster, error_of, run
from tests.support.patience import PATIENCE


class SoldOut(Refusal):
    pass


class SoldOutToday(SoldOut):
    pass


class Taken(Refusal):
    code, retryable = "not_ready", True  # of the application, although the library has them too

    def __init__(self, *, seat):
        super().__init__(f"seat {seat} is taken")
        self.seat = seat


@dataclass
class TooMany(Refusal):
    limit: int

    def __str__(self):
        return f"at most {self.limit}"


class Unknown(KeyError, Refusal):  # noqa: N818
    pass


class Forbidden(Refusal, PermissionError):  # noqa: N818
    pass


class Billing:
    class SoldOut(Refusal):
        pass


Foreign = type("SoldOut", (Refusal,), {"__module__": "other.shop"})

ERRORS = [
    SoldOut("no apples: none"),
    SoldOut(),
    SoldOutToday("come back tomorrow"),
    Taken(seat=12),
    TooMany(3),
    Unknown("pear"),
    Forbidden("no"),
    Billing.SoldOut("no credit"),
    Foreign("no pears"),
    Refusal("no"),
]
EXPECTED = [(type(error), str(error)) for error in ERRORS]
NUMBERS = range(len(ERRORS))


class Till(Machine, atomic_since=None):  # it counts the calls that it refuses
    calls: int = 0

    def sell(self, number: int) -> None:
        self.calls += 1
        raise copy.copy(ERRORS[number])

    @query
    def price(self, number: int) -> int:
        raise copy.copy(ERRORS[number])


@contextlib.asynccontextmanager
async def serving(base, state):
    with Ports() as ports:
        address = ports.take()
        options = {"member": "a", "members": {"a": address}, "transport": HttpTransport(address)}
        async with (
            Participant(cluster="shop", state=state, directory=base, **options) as member,
            Client(address, "shop", timeout=PATIENCE) as client,
        ):
            await member.wait_for_master()
            yield member, client


def described(errors):
    assert all(isinstance(error, ApplyError) for error in errors)
    assert not any(hasattr(error, "__notes__") for error in errors)
    for error in errors:
        assert (error.kind, error.detail) == (type(error).__name__, str(error))
        assert repr(error) == f"{type(error).__name__}({str(error)!r})"
    return [(type(error), str(error)) for error in errors]


async def refusals_of(send, method):
    return described([await error_of(send(method, number)) for number in NUMBERS])


@pytest.mark.slow
def test_master_and_follower_raise_the_class_in_calls_batches_reads_and_events(tmp_path, caplog):
    async def main():
        async with cluster(tmp_path, settings=STEADY) as members:
            await members.form("a", state=Till())
            await members.start("b", state=Till())
            await members["a"].add_participant(members.member("b"))
            caplog.clear()
            for shop in members.running.values():
                assert await refusals_of(shop.call, Till.sell) == EXPECTED
                with pytest.raises(SoldOut):
                    await shop.read(lambda till: till.price(0))
                events = shop.events(commits=True)
                batch = [["sell", [number], {}] for number in NUMBERS]
                assert described(await shop.submit_all(batch)) == EXPECTED
                async for event in events:
                    if isinstance(event, Committed):
                        break
                assert described(event.results) == EXPECTED
            assert caplog.messages == []

    run(main())


@pytest.mark.slow
def test_clients_raise_the_class_in_calls_and_queries(tmp_path, caplog):
    def block(address):
        with sync.Client(address, "shop", timeout=PATIENCE) as client:
            for send, method in ((client.call, Till.sell), (client.read, Till.price)):
                with pytest.raises(Taken, match=r"^seat 12 is taken$"):
                    send(method, 3)

    async def main():
        async with serving(tmp_path, Till()) as (member, client):
            assert await refusals_of(client.call, Till.sell) == EXPECTED
            assert await refusals_of(client.read, Till.price) == EXPECTED
            await asyncio.to_thread(block, member.member.address)
            assert member.state.calls == len(ERRORS) + 1
            assert caplog.messages == []

    run(main())


def test_blocking_member_raises_the_class(tmp_path):
    with Ports() as ports:
        options = {"member": "a", "members": {"a": ports.take()}, "directory": tmp_path}
        with sync.Participant(cluster="shop", state=Till(), **options) as shop:
            with pytest.raises(TooMany, match=r"^at most 3$"):
                shop.call(Till.sell, 4)
            with pytest.raises(TooMany, match=r"^at most 3$"):
                shop.read(lambda till: till.price(4))


def test_custom_state_refuses_changes_and_awaited_queries(tmp_path):
    class Stock(Book):
        def apply(self, change, context):
            raise SoldOut(change)

        async def query(self, question):
            raise SoldOut(question)

    async def main():
        async with serving(tmp_path, Stock()) as (member, client):
            for send in (member.submit, client.submit, client.read):
                with pytest.raises(SoldOut, match=r"^apples$"):
                    await send("apples")

    run(main())


@pytest.mark.parametrize(
    "define", [dataclass(frozen=True), dataclass(slots=True), attrs.frozen, attrs.define]
)
def test_record_classes_arrive_and_can_be_printed(tmp_path, define):
    @define
    class Closed(Refusal):
        hour: int

        def __str__(self):
            return f"closed at {self.hour}"

    class Shop(Machine):
        @query
        def enter(self) -> None:
            raise Closed(hour=18)

    async def main():
        async with serving(tmp_path, Shop()) as (member, client):
            sends = (member.call, client.call, client.read)
            errors = [await error_of(send(Shop.enter)) for send in sends]
            assert described(errors) == [(Closed, "closed at 18")] * 3
            assert [error.hour for error in errors] == [18] * 3

    run(main())


def arrived(error):
    """Return a refusal as a client gets it through a follower."""
    [passed] = outcomes.unpack_batch(outcomes.batch([outcomes.failure(error)]), bytes)
    sent = msgspec.json.encode(calls.failure(passed))
    return calls.error(msgspec.json.decode(sent, type=calls.Failure))


def test_class_keeps_its_constants_and_an_instance_can_override_them():
    class Missing(Refusal):
        kind, detail, status = "job", "there is no such job", 404

    sent = Missing("x")
    error = arrived(sent)
    assert (error.kind, error.detail, error.status, str(error)) == ("job", sent.detail, 404, "x")
    sent.detail, sent.status = "it was deleted", 410
    assert (arrived(sent).detail, arrived(sent).status) == ("it was deleted", 410)


def test_attribute_with_a_leading_underscore_reaches_a_client():
    sent = SoldOut("x")
    sent._supplier = "farm"
    assert arrived(sent)._supplier == "farm"


def short_of(annotation, left):
    body = {"__annotations__": {"left": annotation}, "left": 0, "__module__": __name__}
    error = type("Short", (Refusal,), body)()
    error.left, error.item = left, "pear"
    return error


@pytest.mark.parametrize(
    ("annotation", "left"),
    [
        (int, 3),
        (float, 3),
        (HTTPStatus, HTTPStatus.GONE),
        ("Undefined", {"a:\nb": [1.0, None, True]}),
        (Decimal, Decimal("1.50")),
        (tuple[bytes, ...], (b"x",)),
        (set[int], {1, 2}),
    ],
)
def test_plain_or_annotated_field_arrives_exactly(annotation, left, caplog):
    assert repr(arrived(short_of(annotation, left)).left) == repr(left)
    assert caplog.messages == []


def test_bytes_without_an_annotation_do_not_displace_a_plain_field():
    sent = Refusal("no")
    sent.body = bytes(1_400)
    sent.reason = "x" * 200
    error = arrived(sent)
    assert error.reason == sent.reason
    with pytest.raises(AttributeError, match="2,000 bytes"):
        error.body  # noqa: B018


@dataclass(eq=False)
class Offer:
    item: str


@dataclass(eq=False)
class SecretOffer(Offer):
    cost: int


class Model(pydantic.BaseModel):
    day: date


type Offers[T] = frozendict[str, T]


@pytest.mark.parametrize(
    ("annotation", "left"),
    [
        ("Undefined", date(2027, 2, 1)),
        (object, Decimal("1.50")),
        (float, math.nan),
        (Offer | None, Offer("pear")),
        (Offers[Offer], frozendict(a=Offer("pear"))),
        (Iterable[Offer], [Offer("pear")]),
        (deque[PurePath], deque([PurePath("a")])),
        (dict[tuple[int, int], Model], {(1, 2): Model(day=date(2027, 2, 1))}),
    ],
)
def test_scalar_or_annotated_record_arrives_exactly(annotation, left):
    assert repr(arrived(short_of(annotation, left)).left) == repr(left)


def test_abstract_collection_arrives_as_its_plain_container():
    left = arrived(short_of(Mapping[str, Sequence[int]], frozendict(a=(1,)))).left
    assert repr(left) == "{'a': [1]}"


@pytest.mark.essential
@pytest.mark.parametrize(
    ("annotation", "left", "reason"),
    [
        *(
            (object, each, "unchanged")
            for each in (object(), (1,), {1: (2,)}, "\udc80", Offer("x"))
        ),
        (Offer, SecretOffer("pear", 1), "unchanged"),
        (deque[int], deque([1], maxlen=2), "unchanged"),
        (str, "x" * 2000, "2,000 bytes"),
        (list[int], [0] * 5000, "2,000 bytes"),
    ],
    ids=lambda each: type(each).__name__,
)
def test_field_that_cannot_arrive_raises_instead_of_its_default(annotation, left, reason):
    sent = short_of(annotation, left)
    error = arrived(sent)
    assert "cost" not in refusals.classes_of(sent)
    for each in (error, copy.deepcopy(error)):
        assert each.item == "pear"
        with pytest.raises(AttributeError, match=f"Short.left did not reach .*{reason}"):
            each.left  # noqa: B018
    assert not hasattr(arrived(error), "left")
    error.left = 1
    assert error.left == 1


def test_record_that_only_the_constructor_annotates_is_not_sent():
    class Hidden(Refusal):
        def __init__(self, offer: Offer):
            self.offer = offer

    assert "pear" not in refusals.classes_of(Hidden(Offer("pear")))


def test_undefined_annotation_does_not_lose_another_attribute():
    class Partly(Refusal):
        price: Undefined  # noqa: F821
        offer: Offer

    sent = Partly()
    sent.offer = Offer("pear")
    assert arrived(sent).offer.item == "pear"


def test_long_message_that_was_read_as_detail_stays_readable():
    sent = SoldOut("x" * 3000)
    assert sent.detail.startswith(arrived(sent).detail)


def test_field_that_a_stored_outcome_of_0_17_left_out_raises():
    names = f'{__name__}:SoldOut\n{{"a":null,"b":[false,1]}}'
    error = calls.error(calls.Failure(code="apply", detail="no", kind="SoldOut", refusal=names))
    assert error.b == 1
    with pytest.raises(AttributeError, match="plain or annotated"):
        error.a  # noqa: B018


def test_outcome_lists_every_field_under_its_plain_name():
    sent = short_of(set[int], {1})
    sent.day = date(2027, 2, 1)
    fields = msgspec.json.decode(refusals.classes_of(sent).rpartition("\n")[2])
    known = {name: each for name, each in fields.items() if name.isidentifier()}
    assert known == {"left": [True, [1]], "item": [False, "pear"], "day": None}


def test_member_refuses_a_refusal_that_declares_an_unknown_type():
    class Jammed(Refusal):
        retries: ClassVar[Fraction]
        shares: list[Fraction]

    class Door(Machine):
        def enter(self) -> None:
            raise Jammed

    with pytest.raises(SettingsError, match=r"Jammed\.shares .* remove its annotation"):
        check_replicable(Door())


def test_field_that_contains_itself_is_left_out():
    sent = SoldOut()
    sent.items = []
    sent.items.append(sent.items)
    assert not hasattr(arrived(sent), "items")


@pytest.mark.parametrize("line", ["{", '{"a":1}', '{"__dict__":[false,{"a":1}]}', '{"a":[true,1]}'])
def test_invalid_fields_are_ignored(line):
    names = f"{__name__}:SoldOut\n{line}"
    error = calls.error(calls.Failure(code="apply", detail="no", kind="SoldOut", refusal=names))
    assert (type(error), str(error), hasattr(error, "a")) == (SoldOut, "no", False)


def test_other_exception_of_an_awaited_query_is_a_query_error(tmp_path):
    class Stock(Book):
        async def query(self, question):
            raise KeyError(question)

    async def main():
        async with serving(tmp_path, Stock()) as (_, client):
            with pytest.raises(QueryError, match="query raised KeyError: 'apples'"):
                await client.read("apples")

    run(main())


@pytest.mark.slow
def test_retry_raises_the_class_without_calling_again(tmp_path):
    async def main():
        async with cluster(tmp_path, settings=STEADY) as members:
            await members.form("a", state=Till())
            follower = await members.start("b", state=Till())
            await members["a"].add_participant(members.member("b"))
            await error_of(follower.call(Till.sell, 0))  # opens its session
            members.cuts.cut("a", "b")
            unknown = await error_of(follower.submit(["sell", [0], {}], timeout=0.2))
            assert isinstance(unknown, OutcomeUnknownError)
            members.cuts.heal()
            for _ in range(2):
                with pytest.raises(SoldOut):
                    await follower.retry(unknown)
            assert await follower.read(lambda till: till.calls) == 2

    run(main())


def test_repeated_request_gets_the_class_from_a_snapshot(tmp_path):
    async def main():
        async with cluster(tmp_path, settings=STEADY) as members:
            await members.form("a", state=Till())
            request = await members["a"].open_session("web"), 1, [["sell", [2], {}]]
            await members["a"].submit_in_session(*request)
            await members.stop("a")
            shop = await members.start("a", state=Till())
            assert described(await shop.submit_in_session(*request)) == EXPECTED[2:3]
            assert shop.state.calls == 1

    run(main())


def test_caller_without_the_class_gets_its_base_or_the_plain_error(tmp_path, monkeypatch):
    async def main():
        async with serving(tmp_path, Till()) as (member, client):
            monkeypatch.setattr(refusals, "classes_of", lambda _: f"this:Newer\n{__name__}:SoldOut")
            for send in (member.call, client.call, client.read):
                error = await error_of(send(Till.price, 2))
                assert (type(error), error.kind) == (SoldOut, "SoldOutToday")
            monkeypatch.setattr(refusals, "classes_of", lambda _: "this:SoldOut\nbuiltins:OSError")
            for send in (member.call, client.call):
                error = await error_of(send(Till.price, 0))
                assert (type(error), str(error)) == (ApplyError, f"apply raised {text}")
            error = await error_of(client.read(Till.price, 0))
            assert (type(error), str(error)) == (QueryError, f"query raised {text}")

    text = "SoldOut: no apples: none"
    monkeypatch.delitem(sys.modules, "this", raising=False)
    run(main())
    assert "this" not in sys.modules


def test_member_without_the_class_passes_it_on():
    outcome = outcomes.with_note(outcomes.named_failure("New", "no"), f"{outcomes.REFUSED}shop:New")
    [error] = outcomes.unpack_batch(outcomes.batch([outcome]), bytes)
    sent = msgspec.json.encode(calls.failure(error))
    new = type("New", (Refusal,), {"__module__": "shop"})
    assert (type(error), type(calls.error(msgspec.json.decode(sent, type=calls.Failure)))) == (
        ApplyError,
        new,
    )


@pytest.mark.parametrize(
    ("sender", "receiver", "is_found"),
    [
        ("/office", "apps.office", True),
        ("apps.office", "__main__", True),
        ("/server", "__main__", True),
        ("/server", "apps.office", False),
        ("orders.office", "apps.office", False),
    ],
)
def test_class_of_a_script_is_that_of_its_module(monkeypatch, sender, receiver, is_found):
    monkeypatch.setitem(sys.modules, "__main__", SimpleNamespace(__file__="/srv/office.py"))
    name = f"Closed{abs(hash((sender, receiver)))}"
    own, _other = (type(name, (Refusal,), {"__module__": each}) for each in (receiver, "billing"))
    failure = calls.Failure(code="apply", detail="no", kind=name, refusal=f"{sender}:{name}")
    assert type(calls.error(failure)) is (own if is_found else ApplyError)


@pytest.mark.parametrize("error", [*ERRORS[:-2], ApplyError("ValueError", "no")], ids=repr)
def test_raised_and_received_errors_can_be_pickled(error):
    for each in (error, calls.error(calls.failure(error))):
        again = pickle.loads(pickle.dumps(each))
        assert (type(again), str(again), vars(again)) == (type(error), str(error), vars(each))


def test_making_an_exception_a_refusal_changes_no_checksum_and_no_old_entry():
    before = outcomes.failure(type("SoldOut", (Exception,), {})("no"))
    assert outcomes.comparable(outcomes.failure(SoldOut("no"))) == outcomes.comparable(before)
    assert outcomes.failure(SoldOut("no"), REFUSAL_LEVEL - 1) == before


def test_refusal_describes_itself_where_it_is_raised():
    assert (TooMany(3).kind, TooMany(3).detail) == ("TooMany", "at most 3")
