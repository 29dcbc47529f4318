"""The names, options, arguments and results of tasks."""

from __future__ import annotations

import dataclasses
import functools
import sys
from datetime import date
from types import SimpleNamespace
from typing import Annotated, Literal

import pydantic
import pytest

from clusterconsensus.jobs import Jobs, RetryLater, TaskFailedError, current_task
from clusterconsensus.testing import BlockingTemporaryStore


class Order(pydantic.BaseModel):
    day: date


@dataclasses.dataclass
class Point:
    x: int


@pytest.fixture
def jobs():
    with BlockingTemporaryStore() as store:
        yield Jobs(store)


def every_kind(
    first: date,
    /,
    plain,
    point: Point | None = None,
    *more: bytes,
    flag: bool = False,
    **orders: Order,
) -> Order:
    calls.append((first, plain, point, more, flag, orders))
    return Order(day=first)


calls, DAY = [], date(2030, 1, 2)


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [
        ((DAY, {"a": [1, None, "é😀"]}), {}),
        ((DAY,), {"plain": 2**70, "flag": True}),
        ((DAY, 1.5, Point(1)), {"self": Order(day=DAY), "first": Order(day=DAY)}),
        ((DAY, None, None, b"\xff", b""), {"flag": True}),
    ],
)
def test_task_receives_what_a_direct_call_does(jobs, args, kwargs):
    calls.clear()
    task = jobs.task(every_kind)
    expected, result = task(*args, **kwargs), task.enqueue(*args, **kwargs)
    jobs.store.run_until_empty(task)
    assert (result.wait(0), calls[1]) == (expected, calls[0])
    assert Jobs(jobs.store).get_result(result.id).value == {"day": "2030-01-02"}


@pytest.mark.parametrize(
    ("args", "kwargs", "message"),
    [
        ((DAY,), {}, "missing a required argument: 'plain'"),
        ((DAY, 1), {"plain": 1}, "multiple values for argument 'plain'"),
        ((7, 1), {}, "argument 'first'"),
        ((DAY, object()), {}, "argument 'plain'"),
        ((DAY, DAY), {}, "argument 'plain'.*has a date, so annotate the parameter"),
        ((DAY, {"a": [Point(1)]}), {}, "argument 'plain'.*has a Point"),
        ((DAY, float("nan")), {}, "argument 'plain'"),
        ((DAY, "\ud800"), {}, "argument 'plain'"),
        ((DAY, 1, None, 7), {}, "argument 'more'"),
        ((DAY, 1), {"other": 7}, "argument 'orders'"),
        ((DAY, "x" * 2**19), {}, "argument 'plain'.*limit of 524288"),
        ((DAY, "x" * 2**18, None, b"x" * 2**18), {}, "'plain', 'point', 'more'.*limit of 524288"),
    ],
)
def test_wrong_argument_fails_at_enqueue_with_its_name(jobs, args, kwargs, message):
    task = jobs.task(every_kind)
    with pytest.raises((TypeError, ValueError), match=message):
        task.enqueue(*args, **kwargs)
    assert not jobs.store.range("").kvs


@pytest.mark.parametrize("wrong", [("one",), 1, [1], {"other": 1}])
def test_enqueue_many_checks_all_calls_first(jobs, wrong):
    @jobs.task
    def note(number: int): ...

    with pytest.raises((TypeError, ValueError)) as caught:
        note.enqueue_many([(1,), {"number": 2}, wrong])
    assert "index 2" in caught.value.__notes__[0]
    assert (note.enqueue_many([]), jobs.store.range("").kvs) == ([], ())


@pytest.mark.parametrize("value", [object(), 7, "x" * 2**19], ids=type)
def test_result_that_cannot_be_stored_fails_without_another_try(jobs, value):
    @jobs.task
    def export() -> str:
        runs.append(1)
        return value

    runs, result = [], export.enqueue()
    jobs.store.run_until_empty(export)
    with pytest.raises(TaskFailedError, match="the result of task"):
        result.wait(0)
    assert runs == [1]


@pytest.mark.parametrize("result_ttl", [0, 60])
def test_task_that_returns_a_coroutine_fails_although_no_result_is_kept(jobs, result_ttl):
    async def hidden(): ...

    task = jobs.task(name="t", result_ttl=result_ttl)(lambda: hidden())
    result = task.enqueue()
    jobs.store.run_until_empty(task)
    assert "returned a coroutine" in jobs.get_result(result.id).error


def test_largest_argument_and_result_fit(jobs):
    task, text = jobs.task(name="t")(lambda text: text), "x" * (2**19 - 100)
    result = task.enqueue(text)
    jobs.store.run_until_empty(task)
    assert result.wait(0) == text


def test_worker_of_another_version_runs_a_call_that_its_signature_accepts(jobs):
    result = jobs.task(name="t")(lambda a, b, old, c=1: None).enqueue("a", "b", "old")
    newer = Jobs(jobs.store).task(name="t")(lambda b, a, c=2, **others: [a, b, c, others])
    jobs.store.run_until_empty(newer)
    assert result.wait(0) == ["a", "b", 2, {"old": "old"}]


@pytest.mark.parametrize(
    ("main", "module"),
    [
        (SimpleNamespace(__spec__=None, __file__="/srv/app.py"), "app"),
        (SimpleNamespace(__spec__=SimpleNamespace(name="shop.app")), "shop.app"),
        (SimpleNamespace(), "__main__"),
    ],
)
def test_task_of_a_script_has_the_name_under_which_a_worker_imports_it(
    jobs, monkeypatch, main, module
):
    def export(): ...

    export.__module__ = "__main__"
    monkeypatch.setitem(sys.modules, "__main__", main)
    assert jobs.task(export).name == f"{module}.export"


def generator():
    yield


def ambiguous(day: str | date): ...


def unknown_type(order: Missing): ...  # noqa: F821


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda jobs, task: jobs.task("name"), "by keyword"),
        (lambda jobs, task: jobs.task(7), "must be a function"),
        (lambda jobs, task: jobs.task(generator), "generator"),
        (lambda jobs, task: jobs.task(unknown_type), "'order' in task unknown_type"),
        (lambda jobs, task: jobs.task(ambiguous), "argument 'day' of task .* unsupported type"),
        (lambda jobs, task: jobs.task(functools.partial(print)), "needs name="),
        (lambda jobs, task: jobs.task(name="t")(every_kind), "already registered"),
        (lambda jobs, task: jobs.task(name="x" * 201)(every_kind), "1 to 200"),
        (lambda jobs, task: jobs.task(queue="")(every_kind), "queue must be"),
        (lambda jobs, task: jobs.task(ttl=6)(every_kind), "another task of its queue has 5"),
        (lambda jobs, task: jobs.task(max_tries=0), "max_tries"),
        (lambda jobs, task: jobs.task(result_ttl=-1), "result_ttl"),
        (lambda jobs, task: jobs.task(stop_at_limit=True), "needs a time_limit"),
        (lambda jobs, task: task.using(priority=1000), "priority"),
        (lambda jobs, task: task.using(unique=7), "unique must be a str"),
        (lambda jobs, task: task.using(unique="").enqueue_many([()]), "with unique"),
        (lambda jobs, task: jobs.get_result(None), "must be a str"),
        (lambda jobs, task: RetryLater("soon"), "seconds"),
        (lambda jobs, task: current_task().report("x" * 5000), "limit of 4096"),
    ],
)
def test_misuse_is_refused(misuse, message):
    jobs = Jobs(BlockingTemporaryStore())
    task = jobs.task(name="t", ttl=5)(lambda: None)
    with pytest.raises((TypeError, ValueError), match=message):
        misuse(jobs, task)


def test_annotation_can_have_mixed_literals_or_unhashable_metadata(jobs):
    @jobs.task
    def export(pages: Literal["all", 1], size: Annotated[int | None, {"unit": "mm"}] = None):
        pass

    assert export.enqueue("all", None).args == ("all", None)
