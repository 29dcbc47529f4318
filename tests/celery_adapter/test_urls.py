"""The URL selects the broker, its store and its namespace."""

import contextlib
import os
import random
import sys
import tempfile
from unittest.mock import Mock, patch

import pytest
from celery import Celery
from celery.exceptions import ImproperlyConfigured
from celery.worker.consumer import Connection as WorkerConnection
from kombu import pools

from clusterconsensus import SettingsError, sync
from clusterconsensus.celery import stores
from clusterconsensus.celery.stores import access_for
from clusterconsensus.celery.urls import parse_url, without_password
from tests.harness.commands import process_output
from tests.harness.members import stop_member
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.served import Served

URL = "clusterconsensus://"


@pytest.fixture(autouse=True)
def as_in_a_new_process(monkeypatch):
    monkeypatch.setattr(stores, "store_of_variables", type(stores.store_of_variables)())
    stores.warn_once.cache_clear()
    yield
    stores._client_of.cache_clear()


def python(program, *arguments):
    command = [sys.executable, "-c", program, *map(str, arguments)]
    return process_output(command, text=True, timeout=2 * PATIENCE).split()


@pytest.mark.parametrize(
    ("rest", "addresses", "namespace"),
    [
        ("", (), ""),
        ("store:7200/", ("store:7200",), ""),
        ("guest:p@ss@store:7200//\r\n", ("store:7200",), ""),
        ("[::1]:7200?namespace=My_shop-2.0", ("[::1]:7200",), "My_shop-2.0"),
        ("a:1?address=b:2, c:3,&namespace=shop", ("a:1", "b:2", "c:3"), "shop"),
        ("/?address=b%3A2%2Cc%3A3&address=[::1]:4", ("b:2", "c:3", "[::1]:4"), ""),
        ("?namespace=" + "n" * 64, (), "n" * 64),
    ],
)
def test_url_names_members_and_a_namespace(rest, addresses, namespace, caplog):
    access = access_for(URL + rest)
    assert (access.url.addresses, access.namespace, caplog.text) == (addresses, namespace, "")


@pytest.mark.parametrize(
    ("rest", "message"),
    [
        ("store", "host .* no port"),
        ("store:port", "host .* 'port'"),
        ("a:1,b:2", r"\?address=b:7200,c:7200"),
        ("a:1;b:2", r"\?address=b:7200,c:7200"),
        (f"a:1;{URL}b:2", r"\?address=b:7200,c:7200"),
        ("a:1?address=b:2;c:3", r"\?address=b:7200,c:7200"),
        (";redis://:secret@old", "'redis'.* remove the setting broker_transport"),
        ("?address=b", "'address' .* no port"),
        ("?address=", "'address'"),
        ("?namespace=", "'namespace'"),
        ("?namspace=shop", "'namspace' .* unknown"),
        ("?password=secret", "'password' .* remove it"),
        ("a:1&namespace=shop", r"begin its parameters with '\?'"),
        ("?namespace=a/b", "'namespace' is 'a/b'"),
        ("?namespace=a:b", "'namespace' is 'a:b'"),
        ("?namespace=a%0A", r"'namespace' is 'a\\n'"),
        ("?namespace=" + "n" * 65, "1 to 64"),
        ("?namespace=a&namespace=b", "'namespace' has several values"),
    ],
)
def test_invalid_url_is_refused_with_the_name_of_its_part(rest, message):
    with pytest.raises(ImproperlyConfigured, match=message) as raised:
        access_for(URL + rest)
    assert "secret" not in str(raised.value)


def test_random_url_is_parsed_or_refused():
    rng = random.Random(1)
    pieces = [*":/?&=,;@[]%# \n\0é", "%ff", "a:1", "7200", "?address=", "&namespace=", "shop", URL]
    accepted = 0
    for _ in range(3000):
        url = URL + "".join(rng.choices(pieces, k=rng.randrange(7)))
        try:
            parse_url(url).check_addresses()
            accepted += 1
        except ImproperlyConfigured as error:
            assert str(error).isprintable(), url  # noqa: PT017  # both outcomes are valid
    assert 100 < accepted < 2900


@pytest.mark.parametrize("host", ["localhost:6379", "guest:secret@rabbit", "a,b", f"a;{URL}b"])
@pytest.mark.parametrize("variable", ["CLUSTERCONSENSUS_ADDRESS", "CLUSTERCONSENSUS_DIRECTORY"])
def test_variables_win_over_the_url_with_a_warning(host, variable, monkeypatch, caplog, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv(variable, str(tmp_path / "nowhere"))
    for _ in range(2):
        assert access_for(URL + host).store is access_for(None).store
    [warning] = caplog.messages
    assert variable in warning
    assert "secret" not in warning


def test_address_that_the_variables_also_name_causes_no_warning(monkeypatch, caplog):
    monkeypatch.setenv("CLUSTERCONSENSUS_ADDRESS", "a:1, b:2")
    access_for(URL + "b:2")
    assert caplog.messages == []


@pytest.mark.essential
@pytest.mark.parametrize("other", [{"MEMBERS": "a=a:2"}, {"CLIENT": "a:1"}])
def test_private_store_must_not_replace_the_members_of_the_url(monkeypatch, other):
    monkeypatch.setenv("CLUSTERCONSENSUS_DIRECTORY", "/nowhere")
    with pytest.raises(ImproperlyConfigured, match=r"CLUSTERCONSENSUS_DIRECTORY.*unset"):
        access_for(URL + "a:1")
    for name, value in other.items():
        monkeypatch.setenv(f"CLUSTERCONSENSUS_{name}", value)
    assert access_for(URL + "a:1").store is access_for(URL).store


def test_name_of_a_queue_is_escaped():
    access = access_for(URL)
    assert (access.key_prefix, access.queue_name("a/%")) == ("celery/", "celery:a%2F%25")


def test_namespace_is_visible_in_keys_and_queues():
    access = access_for(URL + "?namespace=shop")
    assert (access.key_prefix, access.queue_name("mail")) == ("celery.shop/", "celery.shop:mail")


def test_password_is_masked_for_display():
    assert without_password(URL + "me:p@ss@a:1?address=b:2") == URL + "me:**@a:1?address=b:2"


@pytest.mark.parametrize(
    "rest",
    [
        "me:secret@a:1/0",
        ":secret@a:1?namespace=shop",
        "a:1?password=secret&namespace=shop",
        f":secret@a:1;{URL}:secret@b:2",
    ],
)
def test_password_appears_in_no_report_of_a_worker(rest):
    with Celery(broker=URL + rest, set_as_current=False, fixups=[]) as app:
        with app.connection_for_read() as connection:
            stats = WorkerConnection(Mock()).info(Mock(connection=connection))
            shown = [stats, connection.info(), repr(connection), connection.clone().hostname]
            assert "a:1" in stats["broker"]["hostname"]
            assert connection.hostname.endswith("namespace=shop") == rest.endswith("shop")
        assert "secret" not in repr([*shown, app.bugreport()])


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, "the store at 'a:1' (from the URL)"),
        ({"ADDRESS": "b:2"}, "the store at 'b:2' (from CLUSTERCONSENSUS_ADDRESS)"),
        ({"DIRECTORY": "/data"}, "a private store for development in '/data'"),
        ({"DIRECTORY": "/data", "MEMBERS": "c=c:3"}, "the store of the members 'c=c:3'"),
    ],
)
def test_description_names_the_store_in_use(variables, expected, monkeypatch):
    for name, value in variables.items():
        monkeypatch.setenv(f"CLUSTERCONSENSUS_{name}", value)
    description = stores.StoreAccess(parse_url(URL + "a:1?namespace=shop")).describe()
    assert description.startswith(f"the namespace 'shop' of {expected}")


def test_store_follows_new_variables_and_outlasts_their_removal():
    access = access_for(URL)
    with patch.dict(os.environ, CLUSTERCONSENSUS_DIRECTORY="/first"):
        first = access.store
    assert access.store is first
    with patch.dict(os.environ, CLUSTERCONSENSUS_DIRECTORY="/second"):
        assert access.store is not first


def test_client_of_a_url_takes_its_certificates_from_the_variables(monkeypatch, tmp_path):
    monkeypatch.setenv("CLUSTERCONSENSUS_CERTIFICATE", str(tmp_path / "missing.pem"))
    store = access_for(URL + "127.0.0.1:0").store
    with contextlib.closing(store), pytest.raises(SettingsError, match="CLUSTERCONSENSUS_KEY"):
        store.get("key")


ANOTHER_BROKER = """
import sys
from celery import Celery
from kombu import serialization

app = Celery(broker="memory://")
app.send_task("a")
assert not any("clusterconsensus" in each for each in serialization.registry._decoders)
print(*sorted(name for name in sys.modules if name.startswith("clusterconsensus.")))
assert app.connection("clusterconsensus://").transport.driver_name == "clusterconsensus"
"""


@pytest.mark.slow
def test_entry_point_adds_the_scheme_without_loading_the_store_or_a_decoder():
    packages = {name.split(".")[1] for name in python(ANOTHER_BROKER)}
    assert packages == {"errors", "kombu_alias", "version"}


@pytest.mark.slow
def test_two_applications_of_one_process_use_two_stores(tmp_path):
    with contextlib.ExitStack() as stack:
        sites = {}
        for name in "ab":
            address = stack.enter_context(Served(tmp_path, name)).clients[name]
            stack.callback(access_for(URL + address).store.close)
            app = Celery(broker=URL + address, backend=URL + address, set_as_current=False)
            sites[name] = stack.enter_context(app), stack.enter_context(sync.StoreClient([address]))
        stack.callback(pools.reset)
        for name, (app, _) in sites.items():
            app.send_task("task", queue=name)
            app.backend.store_result("id", name, "SUCCESS")
        for name, (app, client) in sites.items():
            assert [each for each in "ab" if client.queue(f"celery:{each}").size()] == [name]
            assert app.AsyncResult("id").result == name
            assert app.conf.broker_url in app.bugreport()


A_DIRECTORY_FOR_EACH_TEST = """
import gc, os, sys, weakref
from celery import Celery
from clusterconsensus.celery.stores import access_for
from clusterconsensus.sync import Store

def create():
    return Celery(broker="clusterconsensus://", backend="clusterconsensus://")

of_module = create()
used = weakref.WeakSet()
for directory in sys.argv[1:]:
    os.environ["CLUSTERCONSENSUS_DIRECTORY"] = directory
    for id, app in enumerate([create(), of_module]):
        print(app.AsyncResult(str(id)).state)
        app.backend.store_result(str(id), None, "STARTED")
        app.send_task("a")
    with Store.from_env() as store:
        print(store.queue("celery:celery").size())
    used.add(access_for(None).store)
gc.collect()
assert len(used) == 1, "an earlier store is open, and keeps its member process"
"""


@pytest.mark.slow
def test_new_directory_gets_a_new_store_although_kombu_pools_connections(tmp_path):
    directories = [tmp_path / "first", tmp_path / "second"]
    try:
        assert python(A_DIRECTORY_FOR_EACH_TEST, *directories) == ["PENDING", "PENDING", "2"] * 2
    finally:
        for directory in directories:
            stop_member(directory)
