"""The session engine keeps a session through an outage."""

import asyncio
import inspect
import itertools
import json

import pytest
from django.contrib.sessions.backends import cache as django_engine
from django.contrib.sessions.backends.base import UpdateError
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.cache import caches
from django.http import HttpResponse
from django.test import RequestFactory

from clusterconsensus import OutcomeUnknownError, SettingsError
from clusterconsensus.django import cache, sessions
from clusterconsensus.django.testing import temporary_store
from tests.django_backends.project import BACKEND, project


class Unreadable:
    def __reduce__(self):
        return int, ("a class that has changed",)


@pytest.fixture(autouse=True)
def store():
    settings = {"CACHES": {"default": {"BACKEND": BACKEND}}, "SESSION_ENGINE": sessions.__name__}
    with project(**settings), temporary_store() as store:
        yield store


def saved(user="ada"):
    """Return the key of a session that Django's own engine has saved."""
    session = django_engine.SessionStore()
    session["user"] = user
    session.save()
    return session.session_key


def fail_after(patch, count, error):
    """Let so many calls reach the store, and fail the others."""
    calls, real = itertools.count(), cache.store_of

    def store_of(path):
        if next(calls) >= count:
            raise error
        return real(path)

    patch.setattr(cache, "store_of", store_of)


def call(session, name, *arguments):
    result = getattr(session, name)(*arguments)
    return asyncio.run(result) if inspect.iscoroutine(result) else result


def visit(key):
    """Return the user and the cookies of a response. The view turns an error into status 500."""

    def view(request):
        try:
            return HttpResponse(request.session.get("user", "anonymous"))
        except Exception:
            return HttpResponse("error", status=500)

    response = SessionMiddleware(view)(RequestFactory().get("/", HTTP_COOKIE=f"sessionid={key}"))
    return response.text, {name: each.value for name, each in response.cookies.items()}


@pytest.mark.parametrize("prefix", ["", "a"])
def test_both_engines_read_the_sessions_of_the_other(prefix):
    session = sessions.SessionStore(old := saved())
    assert call(session, f"{prefix}get", "user") == "ada"
    call(session, f"{prefix}cycle_key")
    call(session, f"{prefix}save")
    assert django_engine.SessionStore(session.session_key)["user"] == "ada"
    assert not call(session, f"{prefix}exists", old)


@pytest.mark.parametrize("kind", [OutcomeUnknownError, SettingsError, OSError, ValueError])
def test_outage_fails_the_request_and_leaves_the_cookie(monkeypatch, kind):
    key = saved()
    with monkeypatch.context() as patch:
        fail_after(patch, 0, kind("the host is unhealthy"))
        assert visit(key) == ("error", {})
    assert visit(key) == ("ada", {})


@pytest.mark.parametrize("prefix", ["", "a"])
@pytest.mark.parametrize("name", ["load", "exists", "create", "save", "cycle_key", "flush"])
def test_outage_at_each_step_raises_and_keeps_the_session(monkeypatch, prefix, name):
    key = saved()
    for count in range(10):
        session = sessions.SessionStore(key)
        with monkeypatch.context() as patch:
            fail_after(patch, count, OutcomeUnknownError("the host is unhealthy"))
            try:
                call(session, prefix + name, *[key] * (name == "exists"))
                break
            except OutcomeUnknownError:
                assert not session.is_empty()  # or the middleware would delete the cookie
        assert visit(key) == ("ada", {})
    assert 0 < count < 9


def test_missing_expired_or_unreadable_session_is_anonymous(store):
    expired = saved()
    store.advance(15 * 86400)
    for key in ("nosuchsession", "x" * 100_000, expired, saved(Unreadable())):
        assert visit(key) == ("anonymous", {"sessionid": ""})
        assert asyncio.run(sessions.SessionStore(key).aget("user")) is None


def test_unreadable_value_keeps_the_type_of_its_error():
    caches["default"].set("k", Unreadable())
    with pytest.raises(ValueError, match="a class that has changed"):
        caches["default"].get("k")


def test_engine_works_with_the_local_cache_of_a_test_suite():
    with project(CACHES={"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}):
        session = sessions.SessionStore(saved())
        session["user"] += "!"
        session.save()
        assert sessions.SessionStore(session.session_key)["user"] == "ada!"


@pytest.mark.parametrize("prefix", ["", "a"])
def test_logout_just_before_the_write_stays_a_logout(prefix):
    class LogsOut:
        def __reduce__(self):
            sessions.SessionStore(key).flush()
            return int, ()

    session = sessions.SessionStore(key := saved())
    session["basket"] = LogsOut()
    with pytest.raises(UpdateError):
        call(session, f"{prefix}save")
    assert visit(key) == ("anonymous", {"sessionid": ""})


def test_save_takes_one_request_and_renews_the_expiry(store, monkeypatch):
    session = sessions.SessionStore(key := saved())
    session["user"] = "bob"
    store.advance(10 * 86400)
    with monkeypatch.context() as patch:
        fail_after(patch, 1, AssertionError("a second request"))
        session.save()
    store.advance(10 * 86400)
    assert visit(key) == ("bob", {})
    store.advance(5 * 86400)
    with pytest.raises(UpdateError):
        session.save()


class HexCache(cache.Cache):
    def get(self, key, default=None, version=None):
        text = super().get(key, None, version)
        return default if text is None else json.loads(bytes.fromhex(text))

    def set(self, key, value, *args):
        super().set(key, json.dumps(value).encode().hex(), *args)

    def add(self, key, value, *args):
        return super().add(key, json.dumps(value).encode().hex(), *args)


class ProxyCache:
    def __init__(self, location, params):
        self.wrapped = HexCache(location, params)

    def __getattr__(self, name):
        return getattr(self.wrapped, name)

    def __contains__(self, key):
        return key in self.wrapped


@pytest.mark.parametrize("backend", ["HexCache", "ProxyCache"])
def test_save_uses_the_encoding_of_a_custom_cache(backend):
    with project(CACHES={"default": {"BACKEND": f"{__name__}.{backend}"}}):
        session = sessions.SessionStore(key := saved())
        session["user"] = "bob"
        session.save()
        assert sessions.SessionStore(key)["user"] == "bob"


def test_session_that_was_never_loaded_is_not_created_by_a_save():
    with pytest.raises(UpdateError):
        sessions.SessionStore("nosuchsession").save()
