"""The result backend takes its store and its namespace from its URL."""

import pickle
import sys
from unittest.mock import Mock

import pytest
from celery import exceptions, states
from celery.app.task import Context

from clusterconsensus.celery import Backend
from tests.celery_adapter.backend_support import application
from tests.harness.commands import process_output
from tests.harness.processes import ROOT
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.served import Served

SHOP = "clusterconsensus://?namespace=shop"

TWO_STORES = """
import pickle, sys
from tests.celery_adapter.backend_support import application
from tests.harness.forks import Fork

backends = [application(url).backend for url in sys.argv[1:]]
for backend in backends:
    assert backend.mget(["key"]) == [None]
    backend.set("key", backend.as_uri())

def check():
    for backend in [*backends, *pickle.loads(pickle.dumps(backends))]:
        assert backend.mget(["key"]) == [backend.as_uri().encode()]
    print("checked", flush=True)

with Fork(check) as child:
    child.wait()
check()
"""


@pytest.mark.slow
def test_namespaces_separate_results_groups_and_chords(store):
    urls = ["clusterconsensus://", SHOP, "clusterconsensus://?namespace=results"]
    apps = {url: application(url) for url in urls}
    for url, app in apps.items():
        app.send_task = Mock()
        app.GroupResult("g", [app.AsyncResult(url)]).save()
        app.backend.apply_chord(("g", []), app.signature("callback"))
        app.backend.set_chord_size("g", 1)
    for url, app in apps.items():
        assert app.AsyncResult("part").state == states.PENDING
        request = Context(id="part", group="g", chord=dict(app.signature("callback")))
        app.backend.mark_as_done("part", url, request)
        assert app.send_task.call_args.args[1] == ([url],)
        assert app.AsyncResult("part").get(timeout=PATIENCE) == url
        assert app.GroupResult.restore("g")[0].id == url
    apps[SHOP].AsyncResult("part").forget()
    assert [kv.key for kv in store.range("celery.shop/").kvs] == [b"celery.shop/groups/g"]
    assert store.get("celery/results/part")


def test_unpickled_result_keeps_its_namespace(store):
    app = application(SHOP)
    app.backend.mark_as_done("a", 1)
    assert pickle.loads(pickle.dumps(app.AsyncResult("a"))).result == 1


@pytest.mark.parametrize(
    "url", ["clusterconsensus://", SHOP, "clusterconsensus://a:1?address=b:2,c:3&namespace=shop"]
)
def test_uri_is_the_url(url):
    assert application(url).backend.as_uri() == url


def test_uri_hides_a_password():
    backend = application("clusterconsensus://user:secret@a:1").backend
    assert "secret" not in backend.as_uri()
    assert "secret" in backend.as_uri(include_password=True)


def test_invalid_namespace_is_refused_by_name():
    with pytest.raises(exceptions.ImproperlyConfigured, match="namespace"):
        application("clusterconsensus://?namespace=a/b").AsyncResult("a")


@pytest.mark.parametrize("url", [None, "alias:///0"])
def test_backend_without_a_url_of_its_own_uses_the_variables(store, url):
    Backend(application(), url=url).mark_as_done("a", 1)
    assert store.get("celery/results/a")


@pytest.mark.slow
def test_process_reads_two_stores_as_its_first_call_and_in_a_fork(tmp_path_factory):
    with (
        Served(tmp_path_factory.mktemp("first"), "a") as first,
        Served(tmp_path_factory.mktemp("second"), "a") as second,
    ):
        urls = [f"clusterconsensus://{each.clients['a']}" for each in (first, second)]
        output = process_output([sys.executable, "-c", TWO_STORES, *urls], cwd=ROOT, text=True)
    assert output.split() == ["checked"] * 2
