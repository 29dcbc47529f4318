"""Caches, sessions, task backends and queues stay apart whatever their names are."""

import warnings

import pytest
from django.core.cache import CacheKeyWarning
from django.test import override_settings

from clusterconsensus.django.cache import Cache
from clusterconsensus.django.sessions import SessionStore
from clusterconsensus.jobs.tasks.store_calls import drive
from tests.django_backends import task_app
from tests.django_backends.project import BACKEND, project
from tests.django_backends.task_app import MODULE, backend, refreshed
from tests.support.names import SEEDS, names
from tests.support.patience import PATIENCE

pytestmark = [pytest.mark.search, pytest.mark.parametrize("seed", SEEDS[: len(SEEDS) // 2])]

app, own_settings = task_app.app, task_app.own_settings
OPTIONS = {"STORE": f"{MODULE}.store"}


@pytest.fixture(autouse=True)
def _allow_any_key():
    """Django warns of the keys that Memcached would refuse."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", CacheKeyWarning)
        yield


@pytest.mark.slow
def test_caches_are_separate_and_return_their_keys(app, seed):
    every = [*names(seed), "\ud800", "\ud801"]
    caches = {location: Cache(location, {"OPTIONS": OPTIONS}) for location in names(seed)}
    for location, cache in caches.items():
        cache.set_many({key: [location, key] for key in every})
    for location, cache in caches.items():
        assert cache.delete(every[0])
        assert cache.get_many(every) == {key: [location, key] for key in every[1:]}
        cache.clear()
    assert app.store.range(".caches/").kvs == ()


def test_any_cookie_names_only_its_own_session(app, seed):
    with project(CACHES={"default": {"BACKEND": BACKEND, "OPTIONS": OPTIONS}}):
        own = SessionStore()
        own["user"] = "ada"
        own.save()
        for name in filter(None, names(seed)):
            assert SessionStore(own.session_key + name).load() == {}
            SessionStore().delete(own.session_key + name)
        assert SessionStore(own.session_key).load() == {"user": "ada"}


@pytest.mark.slow
def test_tasks_stay_in_their_queue(app, seed):
    every = [*names(seed), "a/claims", "a/entries/b"]
    results = {name: app.echo.using(queue_name=name).enqueue(name) for name in every}
    records = backend(app)._records()
    assert sorted(drive(records.busy_queues())) == sorted(every)
    for name in every[:4]:
        with backend(app).jobs([name]):
            app.store.run_until_empty(records.queue(name), timeout=PATIENCE)
        assert (app.calls.pop(), app.calls) == ([name], [])
    for name in every[4:]:
        assert list(drive(records.orphans(name))) == []
        assert records.queue(name).clear() == 1
        assert list(drive(records.orphans(name))) == [results[name].id]


@pytest.mark.slow
def test_aliases_share_no_queue_result_or_tick(app, seed):
    from clusterconsensus.django.tasks.results import new_record

    aliases = [*names(seed, 0), "x", "x:y", "x/results", "x/unfinished", "x/ticks", "x/claims"]
    own = {"BACKEND": "clusterconsensus.django.tasks.TaskBackend", "QUEUES": [], "OPTIONS": OPTIONS}
    queues = ("z", "y:z")  # unescaped, the second one of x would be the first one of x:y
    with override_settings(TASKS=dict.fromkeys(["default", *aliases], own)):
        for alias in aliases:
            for name in queues:
                result = app.echo.using(backend=alias, queue_name=name).enqueue()
                assert refreshed(result).backend == alias
            record = new_record(app.echo.using(backend=alias), [], {})
            assert backend(app, alias)._records().add_tick(record, "ticks/nightly", 1, 0, None)
        for alias in aliases:
            records = backend(app, alias)._records()
            assert set(drive(records.busy_queues())) == {*queues, "default"}
            assert [records.queue(name).size() for name in queues] == [1, 1]
            assert records.queue_name(queues[1]).count(":") == 2
            assert app.store.range(records.key("")).count == 3
