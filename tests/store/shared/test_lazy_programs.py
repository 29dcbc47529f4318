"""A lazy store in real processes: the ``flask`` command, web servers, the worker, and forks."""

import pytest

from tests.harness.members import has_process, stop_member
from tests.harness.ports import free_ports
from tests.harness.waiting import until
from tests.jobs.processes import Site
from tests.support.documents import example, tabs
from tests.support.patience import PATIENCE

pytestmark = pytest.mark.slow

FLASK, FASTAPI = tabs("web")
HOOK = example("web/gunicorn-hook")

COMMANDS = """
from clusterconsensus.jobs import Jobs

settings = store.map("settings", int).mirror()
jobs = Jobs(store)

@jobs.queue("mails")
def send(to: str):
    with open("sent", "a") as file:
        print(to, file=file)

@app.cli.command()
def translate():
    open("translated", "w").close()

@app.cli.command()
def invite():
    send.put("ada")
"""

FORKS = """
import asyncio, os, sys
from clusterconsensus import store, sync

def in_child(function):
    if not (pid := os.fork()):
        function()
        sys.exit()
    assert os.waitpid(pid, 0)[1] == 0

def blocking():
    own = sync.Store.from_env(lazy=True)
    counter, lock = own.counter("n"), own.lock("till")
    in_child(counter.add)
    with lock:
        assert counter.add() == 2
        in_child(lambda: sys.exit(own.lock("till").acquire(timeout=0) or counter.add() != 3))
        assert (counter.add(), len(lock.contenders())) == (4, 1)

def asynchronous():
    own = store.Store.from_env(lazy=True)
    counter, lock = own.counter("n"), own.lock("till")

    async def add(expected):
        assert await counter.add() == expected
        await own.aclose()

    in_child(lambda: asyncio.run(add(1)))
    with asyncio.Runner() as runner:
        assert runner.run(lock.acquire())
        if not (pid := os.fork()):
            asyncio.run(add(2))
            os._exit(0)  # the parent's runner must not be closed here
        assert os.waitpid(pid, 0)[1] == 0
        assert len(runner.run(lock.contenders())) == 1
        runner.run(add(3))

def watching():
    own = store.Store.from_env(lazy=True)
    watch = own.watch("key")

    async def see_first_write():
        first = await own.put("key", "a")
        async with watch:
            await own.put("key", "b")
            assert (await anext(watch))[0] == first
        await own.aclose()

    in_child(lambda: asyncio.run(see_first_write()))

globals()[sys.argv[1]]()
"""

DJANGO = """
import os, django
from django.conf import settings
from clusterconsensus.sync import Store

store = Store.from_env(lazy=True)
cache = {"BACKEND": "clusterconsensus.django.cache.Cache", "OPTIONS": {"STORE": "__main__.store"}}
settings.configure(CACHES={"default": cache}, MIDDLEWARE=["clusterconsensus.django.start_member"])
django.setup()
assert not os.path.exists("data")
from django.core.wsgi import get_wsgi_application
get_wsgi_application()
assert os.path.exists("data/lock")
"""


@pytest.fixture
def data(tmp_path):
    yield tmp_path / "data"
    stop_member(tmp_path / "data")


@pytest.fixture
def site(tmp_path, data):
    with Site(tmp_path) as site:
        site.environment["CLUSTERCONSENSUS_DIRECTORY"] = str(data)
        yield site


def test_flask_commands_and_the_worker_need_a_store_only_if_they_use_it(site, data):
    def flask(command):
        return site.python("-m", "flask", command).wait(PATIENCE)

    site.write("app.py", FLASK + COMMANDS)
    assert (flask("translate"), data.exists()) == (0, False)
    del site.environment["CLUSTERCONSENSUS_DIRECTORY"]
    assert flask("translate") == 0
    assert site.worker("app").wait(PATIENCE) != 0
    assert (site.logged("found no store"), site.logged("Traceback")) == (1, 0)
    site.environment["CLUSTERCONSENSUS_DIRECTORY"] = str(data)
    for count, options in enumerate([(), ("--processes", "1")], 1):
        assert flask("invite") == 0
        worker = site.worker("app", *options)
        until(lambda count=count: site.lines("sent") == ["ada"] * count)
        worker.terminate()
        assert worker.wait(PATIENCE) == 0


@pytest.mark.parametrize(
    ("source", "command"),
    [
        (FLASK, "gunicorn app:app --bind 127.0.0.1:{}"),
        (FLASK, "gunicorn app:app --preload --bind 127.0.0.1:{}"),
        (FASTAPI, "uvicorn app:app --host 127.0.0.1 --port {}"),
    ],
    ids=["gunicorn", "preload", "uvicorn"],
)
def test_documented_web_host_starts_its_member_without_a_request(site, data, source, command):
    site.write("app.py", source)
    site.write("gunicorn.conf.py", HOOK)
    server = site.python("-m", *command.format(*free_ports(1)).split())
    try:
        until(lambda: has_process(data) and (data / "identity").exists())
    finally:
        server.terminate()
        server.wait(PATIENCE)


def test_django_middleware_starts_a_lazy_store(site):
    assert site.python("-c", DJANGO).wait(PATIENCE) == 0


@pytest.mark.parametrize("program", ["blocking", "asynchronous", "watching"])
def test_children_forked_before_and_after_the_first_use_have_their_own_store(site, program):
    assert site.python("-c", FORKS, program).wait(PATIENCE) == 0
    assert site.logged("Traceback") == 0
