"""A task or a scheduled function receives what was sent, or the sender is told."""

import asyncio
import dataclasses
import enum
import functools
from collections import Counter
from collections.abc import Container, Iterable, Reversible
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Any, Generic, Protocol, TypedDict, TypeVar
from uuid import UUID

import msgspec
import pydantic
import pytest
from msgspec.structs import replace

from clusterconsensus.jobs import Jobs, TaskFailedError, current_task, functions
from clusterconsensus.store import Tick
from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore
from tests.support.patience import PATIENCE

DAY = date(2030, 1, 2)
ItemT = TypeVar("ItemT")


class Order(pydantic.BaseModel):
    day: date


class RushOrder(Order):
    fee: int = 1


class Box(pydantic.BaseModel, Generic[ItemT]):
    item: ItemT


@dataclasses.dataclass
class Node:
    data: dict
    next: "Node | None" = None


class Line(TypedDict):
    price: Decimal
    more: Any


class Size(enum.IntEnum):
    SMALL = 1


class Mean(float):
    pass


class Moment(datetime):
    pass


@dataclasses.dataclass
class Event:
    at: datetime
    details: dict


class Timed(Protocol):
    time: datetime


class Mailer(Protocol):
    def send(self): ...


@pytest.fixture
def jobs():
    with BlockingTemporaryStore() as store:
        yield Jobs(store)


def run(jobs, task, /, *args, **kwargs):
    result = task.enqueue(*args, **kwargs)
    jobs.store.run_until_empty(task)
    return result.wait(0)


def reporting(function):
    return functools.wraps(function)(lambda *args, **kwargs: repr((args, kwargs)))


def bill(invoice, /, day: date = DAY, tenant="public", *more, flag=False, **others): ...


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [
        ((1,), {}),
        ((1, DAY), {"tenant": "acme"}),
        ((1, DAY, "acme"), {}),
        ((1,), {"other": 2, "tenant": "acme", "flag": True, "day": DAY}),
        ((1, DAY, "acme", 2, 3), {"flag": True}),
        ((1, DAY), {"invoice": 2, "more": 3, "others": 4}),
    ],
)
def test_decorator_sees_the_call_as_it_was_written(jobs, args, kwargs):
    assert run(jobs, jobs.task(reporting(bill)), *args, **kwargs) == repr((args, kwargs))


def test_decorator_gets_by_name_what_another_version_has_moved(jobs):
    result = jobs.task(name="t")(lambda a, b, c: None).enqueue(1, 2, 3)
    jobs.store.run_until_empty(Jobs(jobs.store).task(name="t")(reporting(lambda a, c, b: None)))
    assert result.wait(0) == repr(((1,), {"b": 2, "c": 3}))


def test_call_stored_without_its_form_is_passed_by_position(jobs, monkeypatch):
    task = jobs.task(reporting(bill))
    record = replace(task._record((1, DAY), {"flag": True}), positional=None)
    monkeypatch.setattr(task, "_record", lambda *_: record)
    assert run(jobs, task) == repr(((1, DAY), {"flag": True}))


@pytest.mark.parametrize("wrapper", [lambda *args: args[0], lambda first, **kwargs: first])
def test_decorator_that_cannot_take_a_keyword_gets_it_by_position(jobs, wrapper):
    inner = functools.wraps(lambda user: None)(wrapper)
    outer = functools.wraps(inner)(lambda *args, **kwargs: inner(*args, **kwargs))
    assert run(jobs, jobs.task(outer), user=7) == 7


@pytest.mark.costly(7)
@pytest.mark.parametrize(
    ("annotation", "sent", "arrived", "lost"),
    [
        (list[dict[str, str]], [Order(day=DAY)], [{"day": "2030-01-02"}], "Order"),
        (Any, {1}, [1], "set"),
        (object, (1,), [1], "tuple"),
        (Any, Size.SMALL, 1, None),
        (Any, Counter("a"), {"a": 1}, None),
        (dict, {"mean": Mean(0.5)}, {"mean": 0.5}, None),
        (Event, Event(Moment(2030, 1, 2), {}), Event(datetime(2030, 1, 2), {}), None),
        (str, UUID(int=0), str(UUID(int=0)), "UUID"),
        (Node, Node({"a": (1,)}), Node({"a": [1]}), "tuple"),
        (Reversible[date], [DAY], [DAY], None),
        (Container[date], [DAY], [DAY], None),
        (Box[int], Box(item=1), Box[int](item=1), None),
        (Iterable[str], "text", "text", None),
        (Iterable[Order], (Order(day=DAY),), [Order(day=DAY)], None),
        (dict[str, Iterable[Iterable[date]]] | None, {"a": [[DAY]]}, {"a": [[DAY]]}, None),
        (dict[str, Decimal], {"price": Decimal(20)}, {"price": Decimal(20)}, None),
        (dict, {"a": [1, None, 1.5]}, {"a": [1, None, 1.5]}, None),
        (list[int], (Size.SMALL,), [1], None),
        (Order, {"day": "2030-01-02"}, Order(day=DAY), None),
    ],
)
def test_argument_keeps_its_value_and_warns_once_about_a_type(
    jobs, caplog, annotation, sent, arrived, lost
):
    @jobs.task(name="t")
    def show(value: annotation):
        return repr(value)

    assert [run(jobs, show, sent) for _ in range(2)] == [repr(arrived)] * 2
    warned = [text.partition(",")[0] for text in caplog.messages if "loses" in text]
    assert warned == ([f"argument 'value' of task 't' loses the type {lost}"] if lost else [])


@pytest.mark.essential
@pytest.mark.parametrize(
    ("annotation", "value", "lost"),
    [
        (dict, {"price": Decimal(20)}, "Decimal"),
        (Any, UUID(int=0), "UUID"),
        (dict[str, Any], {"a": [{"b": DAY}]}, "date"),
        (dict, {DAY: 1}, "date"),
        (list, [Order(day=DAY)], "Order"),
        (Line, Line(price=Decimal(1), more=Decimal(2)), "Decimal"),
        (Iterable, [DAY], "date"),
        (Iterable[str], {"a": DAY}, "date"),
    ],
)
def test_argument_result_or_entry_that_would_change_is_refused(jobs, annotation, value, lost):
    @jobs.task
    def receive(value: annotation): ...

    @jobs.task
    def produce() -> annotation:
        return value

    remedy = f"{lost}.*annotat"
    for send in (receive.enqueue, jobs.store.queue("entries", annotation).put):
        with pytest.raises((TypeError, ValueError), match=f"{remedy}|Order"):
            send(value)
    with pytest.raises(TypeError, match=f"has succeeded.*the result of task.*{remedy}"):
        run(jobs, produce)


@pytest.mark.parametrize(
    ("item", "value"), [(Order, RushOrder(day=DAY)), (int, DAY), (bytes, "text")]
)
def test_item_that_contradicts_its_iterable_is_refused(jobs, item, value):
    @jobs.task
    def receive(values: Iterable[item]): ...

    with pytest.raises(ValueError, match="argument 'values'"):
        receive.enqueue([value])


@pytest.mark.essential
@pytest.mark.parametrize(
    ("value", "plain"),
    [({"sent": DAY}, {"sent": "2030-01-02"}), ({200: 3}, {"200": 3}), (float("nan"), None)],
)
def test_task_succeeds_although_only_its_reader_would_get_another_value(jobs, value, plain):
    task = jobs.task(name="t")(lambda: value)
    result = task.enqueue()
    jobs.store.run_until_empty(task)
    result.refresh()
    assert (result.status, result.tries, task.queue.dead_letters()) == ("succeeded", 1, [])
    with pytest.raises(TypeError, match="annotat"):
        _ = result.value
    assert Jobs(jobs.store).get_result(result.id).value == plain


@pytest.mark.parametrize("number", [float("nan"), float("inf")])
@pytest.mark.parametrize("kind", [dict, dict[str, float | None]])
def test_refusal_of_a_number_that_json_lacks_does_not_advise_an_annotation(jobs, kind, number):
    def measure(values): ...

    measure.__annotations__["values"] = kind
    with pytest.raises(ValueError, match=r"would change to None: JSON has no NaN.*use None"):
        jobs.task(measure).enqueue({"mean": number})


def test_untyped_bytes_are_refused_and_fail_the_task_that_returns_them(jobs):
    @jobs.task
    def encode(value: dict):
        return {"data": b"bytes"}

    with pytest.raises(ValueError, match=r"bytes.*annotat"):
        encode.enqueue({"data": b"bytes"})
    with pytest.raises(TaskFailedError, match=r"bytes.*annotat"):
        run(jobs, encode, {})


def test_result_that_is_not_kept_may_have_any_type(jobs):
    task = jobs.task(name="t", result_ttl=0)(lambda: {"price": Decimal(20)})
    task.enqueue()
    jobs.store.run_until_empty(task)
    assert jobs.results("failed") == []


@pytest.mark.parametrize("annotation", [str, Order, Iterable[int], Annotated[int, "a"], int | str])
def test_only_a_parameter_whose_default_is_none_accepts_none(jobs, annotation):
    @jobs.task
    def show(optional: annotation = None, other: annotation = 1):
        return repr(optional)

    assert run(jobs, show, None) == "None"
    with pytest.raises(ValueError, match="argument 'other'"):
        show.enqueue(other=None)


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        ({200: 3, None: 1, True: 2, 0.5: 4}, {"200": 3, "null": 1, "true": 2, "0.5": 4}),
        (Counter([Size.SMALL]), {"1": 1}),
        (({1: DAY, DAY: float("nan")},), [{"1": "2030-01-02", "2030-01-02": None}]),
        (Node({1: 2}), {"data": {"1": 2}, "next": None}),
    ],
)
def test_progress_takes_the_form_of_json_but_an_untyped_result_must_not_change(jobs, value, stored):
    @jobs.task
    def summarize():
        current_task().report(value)
        return value

    result = summarize.enqueue()
    jobs.store.run_until_empty(summarize)
    with pytest.raises(TypeError, match="failed to store the result"):
        result.wait(0)
    assert result.progress == stored


def test_result_that_contradicts_its_exact_type_fails(jobs):
    @jobs.task
    def summarize() -> dict[str, int]:
        return {1: 2}

    with pytest.raises(TaskFailedError, match="failed to store the result"):
        run(jobs, summarize)


@pytest.mark.parametrize(
    ("parameters", "receiver"),
    [
        ("a", "a"),
        ("a, b=None", "a"),
        ("a=False", None),
        ("a: bool = False", None),
        ("a: int | None = None", None),
        ("a: 'Ticket | None' = None", None),
        ("a: list[Tick] = ()", None),
        ("a: Mailer = None", None),
        ("a=1, b: Any = None, c=None, **tick", None),
        ("a=1, tick: float = 0.5", None),
        ("tick=None", "tick"),
        ("a=False, tick=None", "tick"),
        ("a=False, tick: Timed | None = None", "tick"),
        ("*, a: Tick = None", "a"),
        ("a: Tick | None = None", "a"),
        ("a: 'missing.Tick | None' = None", "a"),
        ("a: Any = None", "a"),
        ("a: object = 1", "a"),
        ("a: Timed = None", "a"),
        ("a=None", "a"),
    ],
)
def test_only_a_parameter_for_the_tick_receives_it(caplog, parameters, receiver):
    names = {"Tick": Tick, "Any": Any, "Timed": Timed, "Mailer": Mailer}
    exec(f"def job({parameters}): return locals()", names)
    received = functions.for_ticks(names["job"])("TICK")
    assert next((key for key, value in received.items() if "TICK" in str(value)), None) == receiver
    assert ("'a' of job job receives the tick" in caplog.text) == (parameters == "a=None")


def test_tick_is_passed_in_a_form_that_the_decorator_accepts():
    def job(dry_run=False, *, tick=None):
        return dry_run, tick

    requiring = functools.wraps(job)(lambda due: job(tick=due))
    positional = functools.wraps(job)(lambda *args: job(*args))
    assert functions.for_ticks(requiring)("TICK") == (False, "TICK")
    assert functions.for_ticks(positional)("TICK") == (False, None)


def test_tick_does_not_replace_an_argument_of_a_partial():
    assert functions.for_ticks(functools.partial(lambda tick: tick, tick=5))("TICK") == 5


@pytest.mark.parametrize("kind", [msgspec.Raw, Annotated[msgspec.Raw, "a note"]])
def test_raw_json_is_accepted_although_its_default_is_none(jobs, kind):
    def forward(body: kind = None):
        pass

    assert jobs.task(forward).enqueue(msgspec.Raw(b"1")).args == (msgspec.Raw(b"1"),)


@pytest.mark.parametrize("wrap", [lambda task: task, functools.partial])
def test_schedule_above_an_async_task_runs_it_with_its_defaults(wrap):
    async def main():
        async def purge(dry_run=False):
            seen.put_nowait(dry_run)

        seen = asyncio.Queue()
        async with TemporaryStore() as store, asyncio.timeout(PATIENCE):
            jobs = Jobs(store)
            jobs.schedule("purge", every=0.01)(wrap(jobs.task(purge)))
            async with jobs:
                assert await seen.get() is False

    asyncio.run(main())


def test_task_and_result_show_no_value_in_their_repr(jobs):
    task = jobs.task(name="reveal")(lambda: "secret")
    result = task.enqueue()
    jobs.store.run_until_empty(task)
    assert result.wait(0) == "secret"
    assert repr(task) == "<Task reveal>"
    assert repr(result) == f"<TaskResult {result.id} of 'reveal': {result.status}>"
