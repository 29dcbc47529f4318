"""Each entry of ``CACHES`` means what it says, or the system check names it."""

import contextlib
import math
from datetime import timedelta

import pytest
from django.core import checks
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured

from clusterconsensus.django.cache_settings import CacheSettings
from clusterconsensus.django.testing import temporary_store
from tests.django_backends.project import BACKEND, project

ENGINE, ENGINES = "clusterconsensus.django.sessions", "django.contrib.sessions.backends"
PASSWORD = "s3cret"
URL = f"redis://:{PASSWORD}@127.0.0.1:6379/1"


@contextlib.contextmanager
def checked(**aliases):
    """Yield the messages of the system check."""
    with project(CACHES={name: {"BACKEND": BACKEND, **each} for name, each in aliases.items()}):
        yield checks.run_checks(tags=[checks.Tags.caches])


@pytest.fixture
def store():
    with temporary_store() as store:
        yield store


def kept(count):
    """Return how many of some new entries the default cache keeps."""
    for start in range(0, count, 100):
        caches["default"].set_many(dict.fromkeys(range(start, start + 100), "ada"))
    return len(caches["default"].get_many(range(count)))


@pytest.mark.parametrize("key", ["MAX_ENTRIES", "MAX_BYTES"])
@pytest.mark.parametrize("value", [None, math.inf, "500000", "500_000", 5e5, 10**30])
def test_large_limit_passes_the_check_and_keeps_the_entries(store, key, value):
    with checked(default={"OPTIONS": {key: value}}) as messages:
        assert (messages, kept(400)) == ([], 400)


@pytest.mark.parametrize(
    "entry", [{"OPTIONS": {"MAX_ENTRIES": "150", "CULL_FREQUENCY": None}}, {"max_entries": 100}]
)
def test_small_limit_passes_the_check_and_applies(store, entry):
    with checked(default=entry) as messages:
        assert (messages, kept(400)) == ([], entry.get("max_entries", 150))


@pytest.mark.costly(7)
@pytest.mark.parametrize(
    ("key", "value"),
    [
        *(
            ("MAX_ENTRIES", value)
            for value in ("500,000", "10.000", "", 0, -1, True, [5], math.nan)
        ),
        *(("MAX_BYTES", value) for value in ("256 MiB", "1.000", 0, 10**400)),
        *(("CULL_FREQUENCY", value) for value in ("a third", -3, 1 / 3)),
    ],
)
def test_unreadable_limit_is_a_warning_and_the_default_applies(store, key, value):
    with checked(default={"OPTIONS": {key: value}}) as [message]:
        assert not message.is_serious()
        assert str(message).startswith(f"CACHES['default']: (clusterconsensus.W003) {key} must be")
        assert kept(400) == 400


@pytest.mark.parametrize(
    ("value", "seconds", "warnings"),
    [("600", 600, 0), (90.9, 90.9, 0), ("1h", 300, 1), (timedelta(hours=1), 300, 1)],
)
def test_timeout_applies_or_is_a_warning(store, value, seconds, warnings):
    with checked(default={"TIMEOUT": value}) as messages:
        assert ["TIMEOUT must be" in each.msg for each in messages] == [True] * warnings
        assert caches["default"].default_timeout == seconds
        caches["default"].set("k", 1)
        store.advance(seconds - 60)
        assert caches["default"].get("k") == 1
        store.advance(60)
        assert caches["default"].get("k") is None


def test_limit_outside_the_options_is_a_warning():
    with checked(default={"MAX_ENTRIES": 5}) as [message]:
        assert "'MAX_ENTRIES' is ignored" in message.msg
        assert not message.is_serious()


def test_aliases_with_one_location_and_different_limits_are_a_warning():
    large = {"OPTIONS": {"MAX_ENTRIES": 10**6}}
    apart = {**large, "LOCATION": "apart"}
    with checked(default={}, same={}, apart=apart, sessions=large) as [message]:
        assert message.id == "clusterconsensus.W004"
        assert (message.obj, message.is_serious()) == ("CACHES['sessions']", False)
        assert "LOCATION with CACHES['default']" in message.msg


def test_aliases_in_different_stores_may_have_one_location(monkeypatch, tmp_path):
    (tmp_path / "second.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    other = {"OPTIONS": {"MAX_ENTRIES": 10**6, "STORE": "second.store"}}
    with checked(default={}, other=other) as messages:
        assert messages == []


@pytest.mark.parametrize(
    "location",
    [
        "redis://127.0.0.1:6379/1",
        "redis://:@127.0.0.1",
        "redis://ada@127.0.0.1:6379,redis://ada@127.0.0.1:6380",
        "redis://127.0.0.1?password=&db=1",
        "redis://127.0.0.1:6379?client_name=web@a",
        "127.0.0.1:11211",
    ],
)
def test_server_in_location_is_a_warning_and_its_entries_stay_readable(store, location):
    store.cache(location, max_entries=1, max_bytes=1000).set({":1:k": b"7"})
    with checked(default={"LOCATION": location}) as [message]:
        assert (message.id, message.is_serious()) == ("clusterconsensus.W001", False)
        assert caches["default"].get("k") == 7


@pytest.mark.essential
@pytest.mark.parametrize(
    "location",
    [
        URL,
        URL.encode(),
        f"rediss://ada:{PASSWORD}@127.0.0.1",
        f"redis://:{PASSWORD}?a@127.0.0.1",
        f"unix://:{PASSWORD}@/run/redis",
        f"unix:///run/redis?db=0&password={PASSWORD}",
        f"rediss://127.0.0.1?ssl_password={PASSWORD}",
        f"redis://127.0.0.1:6380,{URL}",
    ],
)
def test_password_in_location_is_refused_and_neither_stored_nor_shown(store, location, caplog):
    revision = store.range("").revision
    with checked(default={"LOCATION": location}) as [message]:
        assert (message.id, message.is_serious()) == ("clusterconsensus.E004", True)
        with pytest.raises(ImproperlyConfigured, match="must not contain a password") as raised:
            caches["default"].set("k", 7)
    assert store.range("").revision == revision
    assert PASSWORD not in f"{message} {message!r} {raised.value} {caplog.text}"


@pytest.mark.parametrize("location", [[URL, URL], None])
def test_location_that_is_not_a_name_is_an_error_without_the_password(store, location):
    with checked(default={"LOCATION": location}) as [message]:
        assert message.is_serious()
        with pytest.raises(ImproperlyConfigured, match="LOCATION must be a name") as raised:
            caches["default"].get("k")
    assert PASSWORD not in f"{message} {raised.value}"


def test_project_without_the_app_gets_each_warning_once_in_its_log(caplog):
    with checked(default={"OPTIONS": {"MAX_ENTRIES": "only logged"}}):
        caches.create_connection("default")
    assert caplog.text.count("MAX_ENTRIES must be None or a number of at least 1") == 1


def test_check_ignores_other_backends_and_does_not_import_the_store(monkeypatch, tmp_path):
    (tmp_path / "starts_a_member.py").write_text("raise AssertionError")
    monkeypatch.syspath_prepend(tmp_path)
    local = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache", "LOCATION": URL}
    with checked(default={"OPTIONS": {"STORE": "starts_a_member.store"}}, local=local) as messages:
        assert messages == []


@pytest.mark.parametrize("path", ["no.such.store", "os.missing", "os.sep", "store", 5])
def test_path_that_names_no_store_is_a_warning(path):
    with checked(default={"OPTIONS": {"STORE": path}}) as [message]:
        assert (message.id, message.is_serious()) == ("clusterconsensus.W006", False)
        assert repr(path) in message.msg


def test_unknown_option_is_an_error_that_lists_the_options():
    with checked(default={"OPTIONS": {"CLIENT_CLASS": "x", "PASSWORD": PASSWORD}}) as [message]:
        assert message.is_serious()
        assert "['CLIENT_CLASS', 'PASSWORD']; the options are ['STORE'," in message.msg
        assert PASSWORD not in message.msg


@pytest.mark.parametrize(
    ("engine", "alias", "expected"),
    [
        (ENGINE, "sessions", []),
        (ENGINE, "local", []),
        (ENGINE, "misspelt", ["W007"]),
        (ENGINE, "default", ["W009"]),
        (ENGINE, "shared", ["W009"]),
        (f"{ENGINES}.cache", "sessions", ["W008"]),
        (f"{ENGINES}.cache", "default", ["W008", "W009"]),
        (f"{ENGINES}.cache", "local", []),
        (f"{ENGINES}.cached_db", "default", []),
        (f"{ENGINES}.db", "misspelt", []),
    ],
)
def test_settings_that_can_end_sessions_are_warnings(engine, alias, expected):
    names = {"default": "", "sessions": "sessions", "shared": "one", "throttles": "one"}
    aliases = {alias: {"BACKEND": BACKEND, "LOCATION": name} for alias, name in names.items()}
    aliases["local"] = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}
    with project(CACHES=aliases, SESSION_ENGINE=engine, SESSION_CACHE_ALIAS=alias):
        messages = checks.run_checks(tags=[checks.Tags.caches])
    assert [each.id.removeprefix("clusterconsensus.") for each in messages] == expected
    assert not any(each.is_serious() for each in messages)


@pytest.mark.parametrize(
    ("key", "text", "limit"),
    [
        ("MAX_ENTRIES", "20.0", ("max_entries", 20)),
        ("MAX_ENTRIES", "20.5", ("max_entries", 20)),
        ("MAX_BYTES", "3.3554432e+07", ("max_bytes", 2**25)),
        ("CULL_FREQUENCY", "0.0", ("cull", 1)),
    ],
)
def test_limit_that_a_template_has_computed_applies(key, text, limit):
    read = CacheSettings("", {"OPTIONS": {key: text}})
    assert limit in read.limits.items()
    assert not read.problems
