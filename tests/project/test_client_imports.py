"""A client loads none of the member's code, and no store imports at its first request."""

import os
import pickle
import sys
import typing

import pytest

import clusterconsensus
from clusterconsensus import store, sync
from clusterconsensus.runtime.environment import Environment
from tests.harness.commands import process_output
from tests.harness.members import stop_member
from tests.system.cluster_lifecycle.served import Served

MEMBER_PACKAGES = (
    *("admin", "consensus", "etcd", "machine", "participant", "runtime", "storage"),
    *("store.local", "store.member", "store.replicated", "store.shared", "transport.tcp"),
)
DATA_TYPES = {"consensus", "consensus.lineage", "consensus.types"}
"""Members and cluster ids, which also appear in a client's requests and responses."""

CELERY = """
from celery import Celery
app = Celery(
    broker="clusterconsensus://",
    broker_transport="clusterconsensus.celery:Transport",
    backend="clusterconsensus.celery:Backend",
)
result = app.send_task("add")
with app.connection() as connection, connection.SimpleQueue("celery") as queue:
    message = queue.get()
    app.backend.mark_as_done(message.headers["id"], 3)
    message.ack()
assert result.get() == 3
"""
CELERY_BY_URL = """
import os
from clusterconsensus.celery.stores import access_for
del os.environ["CLUSTERCONSENSUS_ADDRESS"]
access_for(f"clusterconsensus://{address}").store.put("key", "value")
"""
BLOCKING = """
from clusterconsensus.sync import Store, StoreClient
for store in StoreClient(address), Store.from_env(), Store.from_env(lazy=True):
    with store, store.lock("lock"):
        store.queue("blocking").put("entry")
        with store.queue("blocking").take():
            store.map("map", int).get("key")
"""
ASYNC = """
import asyncio
from clusterconsensus.store import StoreClient
async def main():
    async with StoreClient(address) as store, store.lock("lock"):
        await store.put("key", "value")
asyncio.run(main())
"""
TASKS = """
from clusterconsensus.jobs import Jobs
from clusterconsensus.sync import Store
@Jobs(Store.from_env()).task(name="greet")
def greet() -> None: ...
greet.enqueue()
"""
DJANGO = """
from django.conf import settings
settings.configure(CACHES={"default": {"BACKEND": "clusterconsensus.django.cache.Cache"}})
from django.core.cache import cache
cache.set("key", 1)
assert cache.get("key") == 1
"""
PROGRAMS = {
    "celery": CELERY,
    "url": CELERY_BY_URL,
    "stores": BLOCKING + ASYNC,
    "tasks": TASKS,
    "django": DJANGO,
}

FIRST_REQUEST = """
import os, sys
from clusterconsensus.sync import Store
os.environ.update({variables!r})
store = Store.from_env(shared={shared!r}, lazy=True)
before = set(sys.modules)
with store:
    store.put("key", "value")
print(*set(sys.modules) - before)
"""


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with Served(tmp_path_factory.mktemp("served"), "a") as served:
        yield served


def own_modules_printed_by(program, env=None):
    names = process_output([sys.executable, "-c", program], env=env, text=True).split()
    return {name.partition(".")[2] for name in names if name.startswith("clusterconsensus.")}


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "celery",
        "stores",
        *(pytest.param(each, marks=pytest.mark.slow) for each in ("url", "tasks", "django")),
    ],
)
def test_client_loads_no_member_code(name, served):
    program = (
        f"address = {served.clients['a']!r}\n{PROGRAMS[name]}\n"
        "import sys\n"
        "from clusterconsensus.sync.exits import run_after_exit_handlers\n"
        "run_after_exit_handlers(lambda: print(*sys.modules))\n"  # after the store has closed
    )
    loaded = own_modules_printed_by(program, served.environment)
    assert "client.http" in loaded
    assert {each for each in loaded if each.startswith(MEMBER_PACKAGES)} <= DATA_TYPES


@pytest.mark.slow
def test_first_request_of_a_lazy_client_imports_nothing(served):
    variables = {"CLUSTERCONSENSUS_ADDRESS": served.clients["a"]}
    assert not own_modules_printed_by(FIRST_REQUEST.format(variables=variables, shared="process"))


@pytest.mark.slow
@pytest.mark.parametrize("shared", [False, pytest.param("process", marks=pytest.mark.slow)])
def test_first_request_of_a_lazy_member_imports_nothing(shared, tmp_path):
    variables = {"CLUSTERCONSENSUS_DIRECTORY": str(tmp_path)}
    try:
        assert not own_modules_printed_by(FIRST_REQUEST.format(variables=variables, shared=shared))
    finally:
        stop_member(tmp_path)


@pytest.mark.slow
def test_import_loads_the_member_before_a_fork_if_the_variables_name_a_directory(tmp_path):
    program = "import sys, clusterconsensus.sync; print(*sys.modules)"
    env = {**os.environ, "CLUSTERCONSENSUS_DIRECTORY": str(tmp_path)}
    assert {"runtime.driver", "store.shared"} <= own_modules_printed_by(program, env)


@pytest.mark.slow
def test_lazy_store_becomes_a_member_if_the_directory_is_set_after_its_creation(tmp_path):
    program = (
        "import os, sys\n"
        "from clusterconsensus.sync import Store\n"
        "store = Store.from_env(shared=False, lazy=True)\n"
        f"os.environ['CLUSTERCONSENSUS_DIRECTORY'] = {str(tmp_path)!r}\n"
        "store.put('key', 'value')\n"
        "print(*sys.modules)"
    )
    assert "runtime.driver" in own_modules_printed_by(program)


def test_annotations_of_the_blocking_store_resolve_to_the_classes_of_the_member():
    hints = typing.get_type_hints(sync.Store.__init__)
    assert hints["window"] == store.HistoryRetention | None
    assert hints["environment"] == Environment | None
    returned = typing.get_type_hints(sync.Store.participant.fget)["return"]
    assert returned == clusterconsensus.Participant[store.StoreState]


@pytest.mark.parametrize("name", ["EventStream", "Participant"])
def test_class_that_is_imported_on_first_access_loads_from_a_pickle(name):
    assert pickle.loads(f"cclusterconsensus.sync\n{name}\n.".encode()).__name__ == name
