"""Values and annotations that ordinary programs have."""

import dataclasses

import pydantic
import pytest
from django.utils.safestring import SafeString
from markupsafe import Markup

from clusterconsensus.jobs import Jobs
from clusterconsensus.testing import BlockingTemporaryStore


class Secret(str):
    def __str__(self):
        return "***"


@dataclasses.dataclass
class Mail:
    body: str


class Model(pydantic.BaseModel):
    body: str


@pytest.fixture(scope="module")
def store():
    with BlockingTemporaryStore() as store:
        yield store


@pytest.mark.parametrize("text", [SafeString, Markup, Secret])
def test_subclass_of_str_arrives_as_equal_text_in_queues_and_maps(store, text):
    for kind, make in [
        (str, lambda value: value),
        (text, lambda value: value),
        (Mail, Mail),
        (Model, lambda value: Model.model_construct(body=value)),
        (dict[str, list[str | None]], lambda value: {value: [value]}),
        (set[str], lambda value: {value}),
        (dict, lambda value: {"body": value}),
    ]:
        store.queue("x", kind).put(make(text("<b>")))
        with store.queue("x", kind).take() as entry:
            assert entry.value == make("<b>")
        store.map("x", kind).set(text("key"), make(text("<b>")))
        assert store.map("x", kind).get("key") == make("<b>")


DEFERRED = """
def register():
    @dataclasses.dataclass
    class Local:
        body: str

    @jobs.queue("deferred")
    def send(mail: Local, entry: Entry[Local]) -> Missing:
        seen.append((mail.body, entry.tries))

    @jobs.schedule("deferred", every=60)
    def report(tick: Tick): ...

    def consume(entry: Entry):
        seen.append(entry.value)

    def unknown(value: Missing): ...

    return send, Local, consume, unknown
"""


def test_deferred_annotations_may_name_what_only_type_checkers_import(store):
    names = {"jobs": Jobs(store), "dataclasses": dataclasses, "seen": [], "__name__": __name__}
    exec(DEFERRED, names)
    send, kind, consume, unknown = names["register"]()
    send.put(kind("text"))
    store.run_until_empty(send)
    store.queue("raw").put("raw")
    store.run_until_empty(store.queue("raw"), consume)
    assert names["seen"] == [("text", 1), b"raw"]
    with pytest.raises(TypeError, match="was not found"):
        names["jobs"].queue("unknown")(unknown)
