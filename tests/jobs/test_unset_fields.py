"""A pydantic model keeps its unset fields in a task, a result, a queue and a map."""

import dataclasses
import json
import random

import msgspec
import pydantic
import pytest

from clusterconsensus.jobs import Jobs, PermanentError
from clusterconsensus.store.recipes.json_values import JsonValues
from clusterconsensus.testing import BlockingTemporaryStore
from tests.jobs.processes import Site
from tests.support.patience import PATIENCE
from tests.sync.helpers import served, until
from tests.system.cluster_lifecycle.releases import PREVIOUS, unpacked


class Patch(pydantic.BaseModel):
    name: str | None = None
    city: str | None = None
    currency: str = "EUR"


class Strict(Patch, extra="forbid"):
    pass


class Open(Patch, extra="allow"):
    pass


class Nested(pydantic.BaseModel):
    patches: dict[int, Patch] = {}
    note: str = ""


class Patches(pydantic.RootModel[list[Strict | str | None]]):
    pass


class Serial(pydantic.BaseModel, frozen=True):
    number: int
    note: str = ""


class Linked(pydantic.BaseModel):
    """Its comparison with another instance never ends."""

    note: str = ""
    _root: object = None

    def model_post_init(self, context):
        self._root = self


@dataclasses.dataclass
class Envelope:
    id: int
    patch: Patch


VALUES = [
    (Patch, Patch(city="Oslo")),
    (Patch, Patch(name=None, city="Oslo", currency="EUR")),
    (Strict, Strict()),
    (Open, Open(city="Oslo", other=1)),
    (list[Patch], [Patch(name=None, city=None, currency="EUR"), Patch(name="Ada")]),
    (dict[str, Strict], {'a]]]],"b":{': Strict(city="Oslo")}),
    (Nested, Nested(patches={7: Patch(city="Oslo")})),
    (dict[int, Patch], {2**100: Patch(city="Oslo")}),
    (Patches, Patches([None, '{"', Strict(city="Oslo")])),
    (Envelope, Envelope(1, Patch(city="Oslo"))),
    (frozenset[Serial], frozenset({Serial(number=2**100)})),
    (Linked, Linked()),
]


def dumps(kind, value):
    """Return a value with all fields, and with only those that are set."""
    dump = pydantic.TypeAdapter(kind).dump_python
    return dump(value, mode="json"), dump(value, mode="json", exclude_unset=True)


@pytest.fixture
def store():
    with BlockingTemporaryStore() as store:
        yield store


@pytest.mark.essential
@pytest.mark.parametrize(("kind", "value"), VALUES)
def test_task_and_its_result_keep_unset_fields(store, kind, value):
    @Jobs(store).task
    def echo(first: kind, /, *more: kind, **named: kind) -> kind:
        seen.extend([first, *more, *named.values()])
        if len(seen) == 3:
            raise OSError("the first try fails")
        return first

    seen = []
    result = echo.enqueue(value, value, other=value)
    seen_before = result.args[0]
    store.run_until_empty(echo)
    arrived = [seen_before, *seen, result.wait(0)]
    assert [dumps(kind, each) for each in arrived] == [dumps(kind, value)] * 8


@pytest.mark.essential
@pytest.mark.parametrize(("kind", "value"), VALUES)
def test_queue_and_map_keep_unset_fields(store, kind, value):
    store.queue("q", kind).put(value)
    store.map("m", kind).set("key", value)
    with store.queue("q", kind).take(timeout=PATIENCE) as entry:
        arrived = [entry.value, store.map("m", kind).get("key")]
    assert [dumps(kind, each) for each in arrived] == [dumps(kind, value)] * 2
    assert store.map("m", object).get("key") == dumps(kind, value)[0]


@pytest.mark.parametrize("kind", [Patch, Strict])
def test_unset_field_keeps_its_value_for_another_version_of_its_class(store, kind):
    class After(pydantic.BaseModel, extra="forbid"):
        currency: str = "USD"
        city: str | None = None
        name: str | None = None

    store.map("m", kind).set("key", kind(city="Oslo"))
    found = store.map("m", After).get("key")
    assert (found.currency, found.model_fields_set) == ("EUR", {"city"})
    assert json.loads(store.get("map/m/key"))["currency"] == "EUR"


def test_discarded_task_keeps_no_key_of_its_arguments(store):
    @Jobs(store).task
    def update(patches: dict[str, Patch]):
        raise PermanentError

    update.enqueue({"secret": Patch()})
    store.run_until_empty(update)
    update.queue.discard()
    assert not any(b"secret" in kv.value for kv in store.range().kvs)


def test_value_that_imitates_the_member_is_kept_or_refused():
    values = JsonValues(object, "readers")
    rng = random.Random(1)
    name = "clusterconsensus.unset"

    def anything(depth):
        parts = [anything(depth - 1) for _ in range(rng.randrange(3) if depth else 0)]
        keys = rng.sample([name, "a", '"]:'], len(parts))
        return rng.choice([parts, dict(zip(keys, parts, strict=True)), rng.choice([1, name, []])])

    kept = 0
    for value in (anything(3) for _ in range(1000)):
        try:
            data = values.encode(value)
        except ValueError:
            assert f'"{name}":'.encode() in msgspec.json.encode(value)
        else:
            kept += 1
            assert values.decode(data) == value
    assert 500 < kept < 1000


PROGRAM = """
import pydantic
from clusterconsensus.jobs import Jobs
from clusterconsensus.sync import StoreClient

class Patch(pydantic.BaseModel, extra={extra!r}):
    name: str | None = None
    city: str | None = None
    currency: str = "USD"

jobs = Jobs(store := StoreClient([{address!r}]))

@jobs.task(name="echo")
def echo(patch: Patch) -> Patch:
    return patch

@jobs.queue("patches")
def forward(patch: Patch):
    assert store.map("m", Patch).get("key") == patch
    store.queue("back", Patch).put(patch)
    store.put("id", echo.enqueue(patch).id)
"""


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Strict, Open, Patch])
def test_previous_release_shares_tasks_queues_and_maps_without_a_loss(
    kind, tmp_path, tmp_path_factory
):
    with served(tmp_path) as (store, address), Site(tmp_path) as site:
        jobs = Jobs(store)
        sent = kind(city="Oslo")

        @jobs.task(name="echo")
        def echo(patch: kind) -> kind:
            return patch

        extra = kind.model_config.get("extra")
        site.write("shop.py", PROGRAM.format(address=address, extra=extra))
        site.environment["PYTHONPATH"] = str(unpacked(PREVIOUS.commit, tmp_path_factory))
        store.map("m", kind).set("key", sent)
        store.queue("patches", kind).put(sent)
        first = echo.enqueue(sent)
        site.worker("shop")
        arrived = [first.wait(PATIENCE)]  # only the old worker runs so far
        with jobs:
            results = echo.enqueue_many([(sent,)] * 20)
            with store.queue("back", kind).take(timeout=PATIENCE) as entry:
                arrived.append(entry.value)
            results.append(jobs.get_result(until(lambda: store.get("id")).decode()))
            arrived += [each.wait(PATIENCE) for each in results]
    assert [each.model_dump() for each in arrived] == [sent.model_dump()] * 23
    assert arrived[0].model_fields_set == {"city"}
