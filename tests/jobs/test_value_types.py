"""A type works in tasks, queues and maps, or is refused where they are declared."""

from collections import Counter, OrderedDict, UserDict, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Interface
from pathlib import Path
from typing import Annotated, Any

import pydantic
import pytest

from clusterconsensus.jobs import Jobs
from clusterconsensus.testing import BlockingTemporaryStore


@dataclass
class Line:
    price: Decimal


@dataclass
class Page[T]:
    item: T


class Patch(pydantic.BaseModel):
    name: str | None = None


class Handmade:
    pass


type Rows[T] = list[T]

LINE = Line(Decimal("9.90"))


def reordered():
    lines = OrderedDict(a=LINE, b=LINE)
    lines.move_to_end("a")
    return lines


@pytest.fixture
def store():
    with BlockingTemporaryStore() as store:
        yield store


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (frozendict[str, Line], frozendict(a=LINE)),
        (Rows[Page[Line]], [Page(LINE)]),
        (Mapping[int, Sequence[Line]], {1: [LINE]}),
        (Iterable[Line], [LINE]),
        (Iterable[str], {"a": 1}),
        (Page[deque[Line]] | None, Page(deque([LINE]))),
        (deque[OrderedDict[str, Line]], deque([reordered()])),
        (OrderedDict[str, Line], reordered()),
        (defaultdict[int, set[int]], defaultdict(set, {1: {2}})),
        (Counter[str], Counter("aab")),
        (dict[Path, IPv4Interface], {Path("a/b"): IPv4Interface("192.0.2.1/24")}),
        (list[Annotated[Line, []]], [LINE]),
    ],
)
def test_value_arrives_with_its_types(store, annotation, value):
    def described(value):
        return repr(dict(value) if isinstance(value, defaultdict) else value), type(value)

    @Jobs(store).task
    def echo(value: annotation) -> annotation:
        return value

    result = echo.enqueue(value)
    store.run_until_empty(echo)
    store.map("values", annotation).set("a", value)
    store.queue("values", annotation).put(value)
    with store.queue("values", annotation).take() as entry:
        arrived = result.wait(0), store.map("values", annotation).get("a"), entry.value
    assert list(map(described, arrived)) == [described(value)] * 3


def test_model_in_a_deque_keeps_its_unset_fields(store):
    patches = store.map("patches", deque[Patch])
    patches.set("a", deque([Patch(name=None), Patch()]))
    assert [each.model_fields_set for each in patches.get("a")] == [{"name"}, set()]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (list[deque[int]], [deque([1], 5)]),
        (list[dict[str, deque[int]]], [*[{}] * 20, {"a": deque([1], 5)}]),
        (defaultdict[str, int], defaultdict(lambda: 7)),
    ],
)
def test_container_that_would_lose_its_option_is_refused(store, annotation, value):
    with pytest.raises(TypeError, match="would lose its maxlen or factory"):
        store.map("values", annotation).set("a", value)


@pytest.mark.essential
@pytest.mark.parametrize(
    ("annotation", "cause"),
    [
        (list[Handmade], "Handmade cannot be decoded; make it a dataclass"),
        (Page[deque[Fraction]], "Fraction cannot be decoded"),
        (UserDict[str, int], "UserDict cannot be decoded"),
        (Page[dict[tuple[int, int], str]], "JSON cannot hold a tuple as a key"),
        (Counter[bool], "JSON cannot hold a bool as a key"),
    ],
)
def test_unsupported_type_is_refused_by_name_at_the_declaration(store, annotation, cause):
    def take(value: annotation): ...

    def give() -> annotation: ...

    for name, declare in {
        "argument 'value' of task 't'": lambda: Jobs(store).task(name="t")(take),
        "the result of task 't'": lambda: Jobs(store).task(name="t")(give),
        "map 'm'": lambda: store.map("m", annotation),
        "queue 'q'": lambda: store.queue("q", annotation),
    }.items():
        with pytest.raises(TypeError, match=f"^{name} has an unsupported type: .*{cause}"):
            declare()


def test_refusal_of_a_parameter_that_callers_may_omit_names_an_edit_that_works(store):
    def typed(order: int, session: Handmade | None = None): ...

    def edited(order: int, session: Any = None):
        return order

    with pytest.raises(TypeError, match=r"'session' .* never pass it, annotate it as Any"):
        Jobs(store).task(name="t")(typed)
    task = Jobs(store).task(name="t")(edited)
    result = task.enqueue(7)
    store.run_until_empty(task)
    assert result.wait() == 7


@pytest.mark.parametrize("items", [(each for each in [1]), range(2), {"a": 1}.values()])
def test_refusal_of_an_iterable_that_is_no_container_names_the_remedy(store, items):
    def take(value: Iterable[int]): ...

    for send in (Jobs(store).task(name="t")(take).enqueue, store.queue("q", Iterable[int]).put):
        with pytest.raises(TypeError, match="cannot be stored: convert it to a list"):
            send(items)


def test_result_that_is_not_kept_may_have_an_unsupported_annotation(store):
    jobs = Jobs(store)

    @jobs.task(result_ttl=0)
    def give() -> Handmade:
        return Handmade()

    give.enqueue()
    store.run_until_empty(give)
    assert (give.queue.size(), jobs.results("failed")) == (0, [])
