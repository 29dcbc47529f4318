"""Registering jobs: what a function receives, and the errors for mistakes."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import queue as queues
import sys
import threading
import typing

import pytest

from clusterconsensus import ParticipantClosedError
from clusterconsensus.jobs import Jobs
from clusterconsensus.store import Entry
from clusterconsensus.sync import StoreClient
from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore
from tests.harness.commands import run_process
from tests.support.patience import PATIENCE


@dataclasses.dataclass
class Mail:
    to: str


@pytest.fixture
def jobs():
    with BlockingTemporaryStore() as store:
        yield Jobs(store)


def test_function_receives_its_annotated_type_and_optionally_the_entry(jobs):
    seen = queues.Queue()

    @jobs.queue("mails")
    def send(mail: Mail, entry: Undefined):  # noqa: F821
        seen.put((mail, entry.id))

    id = send.put(Mail("ada"))
    with pytest.raises(ValueError, match="could not decode"):
        send.put("ada")
    with jobs:
        assert seen.get(timeout=PATIENCE) == (Mail("ada"), id)


class HasTries(typing.Protocol):
    tries: int


@pytest.mark.parametrize(
    "annotation",
    [Entry, Entry[Mail], Entry | None, typing.Annotated[Entry, ""], typing.Any, object, HasTries],
)
def test_second_parameter_accepts_annotations_that_fit_the_entry(annotation):
    def send(mail: Mail, entry):
        return entry

    send.__annotations__["entry"] = annotation
    assert Jobs(BlockingTemporaryStore()).queue("x")(send)(Mail("ada"), "entry") == "entry"


def test_put_of_a_number_for_a_job_without_an_annotation_names_the_remedy(jobs):
    with pytest.raises(TypeError, match="annotate the first parameter"):
        jobs.queue("x")(lambda user_id: None).put(3)


def test_type_is_found_in_partials_objects_and_decorated_functions_or_given(jobs):
    def send(prefix: str, mail: Mail): ...

    class Sender:
        def __call__(self, mail: Mail): ...

    decorated = functools.wraps(Sender().__call__)(lambda *arguments: None)
    forms = [(functools.partial(send, ""), None), (Sender(), None), (decorated, None)]
    for number, (function, kind) in enumerate([*forms, (lambda mail: None, Mail)]):
        job = jobs.queue(str(number), kind)(function)
        job.put(Mail("ada"))
        with job.queue.take() as entry:
            assert entry.value == Mail("ada")


def test_registering_starts_nothing_and_the_function_stays_callable():
    threads, jobs = set(threading.enumerate()), Jobs(StoreClient(["127.0.0.1:1"]))

    @jobs.queue("x")
    def double(number: int):
        """Documented."""
        return 2 * number

    assert jobs.schedule("x", every=1)(print) is print
    assert (double(number=2), double.__name__, double.__doc__) == (4, "double", "Documented.")
    assert set(threading.enumerate()) <= threads


def takes_entry(entry: Entry): ...
def takes_unknown(mail: Undefined): ...  # noqa: F821
def takes_two(to: str, subject: str): ...
def takes_list(to: str, copies: list[str]): ...
def generates(value):
    yield


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda jobs: Jobs("store"), "must be a Store"),
        (lambda jobs: Jobs(jobs.store, concurrency=0), "from 1 to 1000"),
        (lambda jobs: jobs.queue(takes_entry), r'as in @jobs.queue\("name"'),
        (lambda jobs: jobs.queue("x", time_limit=0), "time_limit must be positive"),
        (lambda jobs: jobs.queue("x")(takes_entry), "receives the value, not the entry"),
        (lambda jobs: jobs.queue("x")(takes_unknown), "'Undefined' is not defined"),
        (lambda jobs: jobs.queue("x")(takes_two), "'subject' .* would receive the Entry"),
        (lambda jobs: jobs.queue("x")(takes_list), "'copies' .* would receive the Entry"),
        (lambda jobs: jobs.queue("x")(generates), "must not be a generator"),
        (lambda jobs: jobs.queue("x")(lambda: None), "must take the value"),
        (lambda jobs: jobs.schedule("x", every=1)(lambda a, b: None), "must take the tick"),
        (lambda jobs: jobs.schedule("x"), "every"),
        (lambda jobs: [jobs.queue("x")(lambda _: None) for _ in "12"], "already has a job"),
        (lambda jobs: jobs.start(), "no job is registered"),
        (lambda jobs: Jobs(TemporaryStore()).start(), "use 'async with jobs'"),
    ],
)
def test_mistake_raises_an_error_that_names_it(mistake, message):
    with pytest.raises((TypeError, ValueError, RuntimeError), match=message):
        mistake(Jobs(StoreClient(["127.0.0.1:1"])))


def test_running_jobs_refuse_a_second_start_and_a_late_registration(jobs):
    jobs.queue("x")(lambda _: None)
    for _ in range(2):
        with jobs:
            with pytest.raises(RuntimeError, match="already running"):
                jobs.start()
            with pytest.raises(RuntimeError, match="before the jobs are started"):
                jobs.queue("y")(lambda _: None)


DJANGO = """
import sys
from clusterconsensus.jobs import Jobs
from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore

def run(store, job):
    queue = store.queue(job.__name__, max_tries=1)
    for value in "01":
        queue.put(value)
    queue.run(lambda entry: (job(entry), entry.value == b"1" and queue.stop()))
    assert not queue.dead()

def query(entry):
    db.connection.cursor().execute("select 1")
    assert len(db.connection.queries) == 1
    db.connection.connection.close()

async def main():
    async def job(entry):
        await sync_to_async(query)(entry)
        if entry.value == b"1":
            await queue.stop()

    async with TemporaryStore() as store:
        queue = store.queue("x", max_tries=1)
        for value in "01":
            await queue.put(value)
        await queue.run(job)
        assert not await queue.dead()

with BlockingTemporaryStore() as store:
    run(store, id)
    assert "django" not in sys.modules
    import asyncio
    from asgiref.sync import sync_to_async
    from django import conf, db
    run(store, repr)  # without settings
    conf.settings.configure(
        DEBUG=True, DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
    )
    run(store, query)
asyncio.run(main())
"""


@pytest.mark.slow
def test_each_job_gets_a_working_django_connection_only_if_django_is_in_use(tmp_path):
    run_process([sys.executable, "-c", DJANGO], cwd=tmp_path, check=True, timeout=PATIENCE)


def test_lifespan_on_an_open_store_names_the_remedy_and_leaves_it_open():
    async def main():
        async with TemporaryStore() as store:
            with pytest.raises(ParticipantClosedError, match="use 'async with jobs'"):
                async with Jobs(store).lifespan():
                    pass
            assert await store.get("key") is None

    asyncio.run(main())
