"""Every public method of Django's cache and session interfaces, in both of its forms."""

import asyncio
import inspect
from datetime import timedelta

import pytest
from django.contrib.sessions.backends.base import CreateError, SessionBase
from django.core.cache import caches
from django.core.cache.backends.base import BaseCache
from django.utils import timezone

from clusterconsensus.django import sessions
from clusterconsensus.django.testing import temporary_store
from tests.django_backends.project import BACKEND, project

DAY = 86_400
both_forms = pytest.mark.parametrize("prefix", ["", "a"])


@pytest.fixture(autouse=True)
def store():
    settings = {"CACHES": {"default": {"BACKEND": BACKEND}}, "SESSION_ENGINE": sessions.__name__}
    with project(**settings), temporary_store() as store:
        yield store


class Form:
    """Calls the blocking or the async methods of an object, and records their names."""

    def __init__(self, target, prefix, called):
        self._target, self._prefix, self._called = target, prefix, called

    def __getattr__(self, name):
        def call(*arguments, **options):
            self._called.add(name)
            result = getattr(self._target, self._prefix + name)(*arguments, **options)
            return asyncio.run(result) if inspect.iscoroutine(result) else result

        return call


def methods_of(interface):
    """Return the names of the methods that have both forms."""
    return {name for name in dir(interface) if name[0] != "_" and hasattr(interface, f"a{name}")}


def saved(**data):
    session = sessions.SessionStore()
    session.update(data)
    session.save()
    return session.session_key


@pytest.mark.slow
@both_forms
def test_each_cache_method_uses_its_version_and_timeout(store, prefix):
    called, plain = set(), caches["default"]
    cache = Form(plain, prefix, called)
    names = ["set", "add", "many", "default", "touched"]
    plain.set_many(dict.fromkeys(names, "other"), None)
    cache.set("set", 1, 600, version=2)
    assert [cache.add("add", value, 600, version=2) for value in (2, 0)] == [True, False]
    assert cache.set_many({"many": 3}, 600, version=2) == []
    assert [cache.get_or_set("default", value, 600, version=2) for value in (4, 0)] == [4, 4]
    plain.set("touched", 5, None, version=2)
    assert [cache.touch(key, 600, version=2) for key in ("touched", "missing")] == [True, False]
    assert (cache.incr("set", 9, version=2), cache.decr("set", 4, version=2)) == (10, 6)
    store.advance(400)
    assert cache.get_many(names, version=2) == dict(zip(names, [6, 2, 3, 4, 5], strict=True))
    store.advance(400)
    assert not any(cache.has_key(name, version=2) for name in names)

    assert (cache.incr_version("set", 2), cache.decr_version("set", version=3)) == (3, 2)
    assert [cache.get("set", 0, version) for version in (1, 2, 3)] == [0, "other", 0]
    cache.delete_many(["add"], version=2)
    assert [cache.delete("set", version=2) for _ in range(2)] == [True, False]
    cache.delete_many(["many", "default"])
    cache.close()
    assert [name for name in names if cache.has_key(name)] == ["add", "touched"]
    cache.clear()
    assert plain.get_many(names) == {}
    assert called == methods_of(BaseCache)


@both_forms
def test_each_session_method_works_on_the_stored_session(prefix):
    called, key = set(), saved(user="ada", basket=1)

    def opened():
        return Form(sessions.SessionStore(key), prefix, called)

    session = opened()
    assert session.load() == {"user": "ada", "basket": 1}
    assert (session.pop("basket"), session.setdefault("colour", "red")) == (1, "red")
    session.update({"user": "bob"})
    session.set_test_cookie()
    session.save()
    session = opened()
    assert session.test_cookie_worked()
    session.delete_test_cookie()
    assert dict(session.items()) == {"user": "bob", "colour": "red"}
    assert (list(session.keys()), list(session.values())) == (["user", "colour"], ["bob", "red"])
    session.set_expiry(0)
    assert session.get_expire_at_browser_close()
    assert session.get_expiry_age() == 14 * DAY
    assert session.get_expiry_date() > timezone.now() + timedelta(days=13)
    with pytest.raises(CreateError):
        session.save(must_create=True)
    session.clear_expired()
    assert (opened().get("user"), opened().has_key("basket")) == ("bob", False)

    for end in ("flush", "delete", "cycle_key"):
        key = saved(user="ada")
        assert opened().exists(key)
        getattr(opened(), end)()
        assert not opened().exists(key)
    new = sessions.SessionStore()
    Form(new, prefix, called).create()
    assert opened().exists(new.session_key)
    assert called == methods_of(SessionBase)


@both_forms
@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("expiry", [600, timedelta(days=30)], ids=["shorter", "longer"])
def test_expiry_of_a_session_decides_when_the_store_ends_it(store, prefix, is_new, expiry):
    target = sessions.SessionStore(None if is_new else saved(user="ada"))
    session = Form(target, prefix, set())
    session.set_expiry(expiry)
    session.save()
    store.advance((expiry if isinstance(expiry, int) else expiry.total_seconds()) - 200)
    assert session.exists(target.session_key)
    store.advance(400)
    assert not session.exists(target.session_key)
