"""Every blocking class has the calls of its async class, with docstrings for a thread."""

import ast
import inspect
import re
import textwrap
import typing
from unittest.mock import Mock

import pytest

import clusterconsensus
from clusterconsensus import store, sync, testing
from clusterconsensus.client import Client
from clusterconsensus.sync.wrapper import BlockingWrapper
from tests.support.samples import markers
from tests.sync.helpers import parameters, public


def async_class(blocking):
    """Return the class that a wrapper declares in its base, or the store's class of its name."""
    if blocking in (sync.BaseStore, sync.QueueClaim):
        return getattr(store, blocking.__name__)
    for base in blocking.__orig_bases__ if "__orig_bases__" in vars(blocking) else ():
        for argument in typing.get_args(base):
            if inspect.isclass(origin := typing.get_origin(argument) or argument):
                return origin
    return async_class(blocking.__bases__[0])


EXPORTED = [each for name in sync.__all__ if inspect.isclass(each := getattr(sync, name))]
PAIRS = {
    each: async_class(each)
    for each in EXPORTED
    if issubclass(each, BlockingWrapper | sync.QueueClaim)
    and each not in (sync.Store, sync.StoreClient)
}
ASYNC_ONLY = {
    sync.BaseStore: {"ask", "ask_all", "change", "watch_range", "now", "spawn", "settle"}
    | {"chance", "leases"},
    sync.Lock: {"end"},
}
"""Internal names, which the manual does not list."""
WITHOUT_TIMEOUT = {"start", "aclose", "settle", "run", "stop"}
"""These manage the lifetime of an object."""
ASYNC_WORDS = re.compile(r"\b(await|async with|async for|coroutine|this task|is cancelled)\b")


def signature(function):
    return [(each.name, each.kind, each.default) for each in parameters(function)]


@pytest.mark.parametrize(("blocking", "original"), PAIRS.items())
def test_wrapper_has_every_call_with_the_same_parameters(blocking, original):
    here = {"aclose" if name == "close" else name: each for name, each in public(blocking).items()}
    here.pop("loop_thread", None)  # an async object runs in its caller's loop
    there = public(original)
    assert {*here} == {*there} - ASYNC_ONLY.get(blocking, set())
    for name, found in here.items():
        assert isinstance(found, property) == isinstance(there[name], property), name
        if inspect.isfunction(found):
            assert signature(found) == signature(there[name]), name


@pytest.mark.parametrize("kind", [*EXPORTED, testing.BlockingTemporaryStore])
def test_every_blocking_method_has_a_docstring_for_threads_in_its_source(kind):
    for name, member in public(kind).items():
        function = inspect.unwrap(getattr(member, "fget", getattr(member, "__func__", member)))
        if inspect.isfunction(function) and function.__module__.startswith("clusterconsensus"):
            [node] = ast.parse(textwrap.dedent(inspect.getsource(function))).body
            text = ast.get_docstring(node)
            assert text, name
            assert not ASYNC_WORDS.search(text), name


def returned_classes(root):
    """Return the library's classes that the calls of a class can lead to."""
    found, pending = {root}, [root]
    while pending:
        kind = pending.pop()
        members = public(kind) | {"__enter__": getattr(kind, "__enter__", None)}
        members.pop("internals", None)
        members.pop("loop_thread", None)  # not a wrapper
        functions = (getattr(each, "fget", each) for each in members.values())
        hints = [
            typing.get_type_hints(each).get("return")
            for each in functions
            if inspect.isfunction(each)
        ]
        for hint in hints:
            hints += typing.get_args(hint)
            origin = typing.get_origin(hint) or hint
            is_ours = inspect.isclass(origin) and origin.__module__.startswith("clusterconsensus")
            if is_ours and origin not in found:
                found.add(origin)
                pending.append(origin)
    return found


def test_sync_exports_every_wrapper_that_a_store_returns():
    found = returned_classes(sync.BaseStore)
    wrappers = {each for each in found if each.__module__.startswith("clusterconsensus.sync")}
    assert wrappers == {*PAIRS, sync.Stream} - {sync.Client, sync.Participant}


def test_no_object_of_a_blocking_store_has_a_call_that_must_be_awaited():
    found = returned_classes(sync.BaseStore)
    assert {store.Tick, store.Presence, store.RangeResult} <= found
    for kind in found:
        assert not [name for name, each in public(kind).items() if is_awaited(each)], kind


def is_awaited(member):
    returns = str(getattr(member, "__annotations__", {}).get("return"))
    return inspect.iscoroutinefunction(member) or returns.startswith("Coroutine")


@pytest.mark.parametrize("kind", [each for each in PAIRS.values() if ".store." in each.__module__])
def test_every_call_that_waits_accepts_a_timeout(kind):
    for name, member in public(kind).items():
        if is_awaited(member) and name not in WITHOUT_TIMEOUT:
            assert "timeout" in inspect.signature(member).parameters, name


@pytest.mark.parametrize(
    ("blocking", "original", "added"),
    [
        (sync.Participant, clusterconsensus.Participant, ["loop_thread"]),
        (sync.Client, Client, ["loop_thread"]),
        (sync.StoreClient, store.StoreClient, ["loop_thread"]),
        (
            sync.Store,
            store.Store,
            ["beside", "loop_thread", "admin", "others", "probes", "listen", "plain_text"],
        ),
    ],
)
def test_constructor_takes_the_arguments_of_the_async_one(blocking, original, added):
    here, there = signature(blocking), signature(original)
    assert here[: len(there)] == there
    assert [name for name, *_ in here[len(there) :]] == added


def test_shared_store_takes_the_arguments_of_a_store():
    common = signature(store.Store)[:-1]
    assert signature(store.SharedStore)[: len(common)] == common


class CreatedError(Exception):
    """Ends a constructor at the point where it creates its twin."""


@pytest.mark.parametrize(
    ("blocking", "original", "place"),
    [
        (sync.Participant, clusterconsensus.Participant, "participant.Participant"),
        (sync.Client, Client, "client.Client"),
        (sync.StoreClient, store.StoreClient, "store.client.StoreClient"),
        (sync.Store, store.SharedStore, "store.Store"),
    ],
)
def test_constructor_passes_on_every_argument(blocking, original, place, monkeypatch):
    twin, signature = Mock(side_effect=CreatedError), inspect.signature(original)
    monkeypatch.setattr(f"clusterconsensus.{place}", twin)
    given = markers(blocking, without=["loop_thread"])
    if "directory" in given:
        given["directory"] = "/the-directory"
    with pytest.raises(CreatedError):
        blocking(**given)
    assert signature.bind(*twin.call_args.args, **twin.call_args.kwargs).arguments == given
