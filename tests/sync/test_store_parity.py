"""The blocking store, and every object that it returns, has every async call."""

import ast
import inspect
import textwrap
import typing
from unittest.mock import Mock

import pytest

import clusterconsensus
from clusterconsensus import store, sync
from clusterconsensus.client import Client
from clusterconsensus.sync import mirror, recipes, schedule
from clusterconsensus.sync.bridge import ASYNC_NAMES
from tests.samples import markers
from tests.sync.helpers import parameters, public

PAIRS = {
    sync.Client: Client,
    sync.BaseStore: store.BaseStore,
    sync.Lock: store.BaseLock,
    sync.Lease: store.Lease,
    mirror.Mirror: store.Mirror,
    schedule.Schedule: store.Schedule,
} | {
    getattr(recipes, name): getattr(store, name)
    for name in ("Barrier", "Counter", "Election", "Group", "Map", "Queue", "QueueClaim")
}
ASYNC_ONLY = {
    sync.BaseStore: {"ask", "ask_all", "change", "watch_range", "now", "spawn", "settle"}
    | {"chance", "leases"},
    sync.Lock: {"end"},
    recipes.Group: {"all_of_it"},
}
"""Internal names, which the manual does not list."""
OWN_DESCRIPTION = {"holding", "wait_lost", "run", "claim"}
"""These differ because a thread cannot be cancelled."""
WITHOUT_TIMEOUT = {"start", "aclose", "settle", "run", "stop"}
"""These manage the lifetime of an object."""
OWN_CODE = {
    "start",
    "close",
    "run",
    "stop",
    "acquire",
    "release",
    "holding",
    "wait_lost",
    "abandon",
}
"""These may do their work without calling the async method of the same name."""


def signature(function):
    return [(each.name, each.kind, each.default) for each in parameters(function)]


@pytest.mark.parametrize(("blocking", "original"), PAIRS.items())
def test_wrapper_has_every_call_and_passes_on_every_argument(blocking, original):
    here = {ASYNC_NAMES.get(name, name): found for name, found in public(blocking).items()}
    here.pop("loop_thread", None)  # an async object runs in its caller's loop
    there = public(original)
    assert {*here} == {*there} - ASYNC_ONLY.get(blocking, set())
    for name, found in here.items():
        if name not in OWN_DESCRIPTION | {"internals"}:
            assert inspect.getdoc(found) == inspect.getdoc(there[name])
        if inspect.isfunction(found) and found is not there[name]:
            assert signature(found) == signature(there[name]), name
            tree = ast.parse(textwrap.dedent(inspect.getsource(found)))
            used = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
            assert {each.name for each in parameters(found)} <= used, name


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


def test_no_object_of_a_blocking_store_has_a_call_that_must_be_awaited():
    found = returned_classes(sync.BaseStore)
    assert {*PAIRS} - found == {sync.Client}
    assert {store.Tick, store.Presence, store.RangeResult} <= found
    for kind in found:
        assert not [name for name, each in public(kind).items() if is_awaited(each)], kind


def is_awaited(member):
    returns = str(getattr(member, "__annotations__", {}).get("return"))
    return inspect.iscoroutinefunction(member) or returns.startswith("Coroutine")


@pytest.mark.parametrize("kind", [*PAIRS.values()][1:])
def test_every_call_that_waits_accepts_a_timeout(kind):
    for name, member in public(kind).items():
        if is_awaited(member) and name not in WITHOUT_TIMEOUT:
            assert "timeout" in inspect.signature(member).parameters, name


@pytest.mark.parametrize(
    ("blocking", "original", "added"),
    [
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


def delegations(function):
    """Yield the name, the arguments and the keywords of each ``self._async.name(...)``, as text."""
    nodes = [*ast.walk(ast.parse(textwrap.dedent(inspect.getsource(function))))]
    assigned = {ast.unparse(n.targets[0]): n.value for n in nodes if isinstance(n, ast.Assign)}
    for node in nodes:
        if isinstance(node, ast.Call) and ast.unparse(node.func).startswith("self._async."):
            keywords = {each.arg: ast.unparse(each.value) for each in node.keywords}
            if spread := assigned.get(keywords.pop(None, None)):  # ``**name`` of a local dict
                keys = map(ast.literal_eval, spread.keys)
                keywords.update(zip(keys, map(ast.unparse, spread.values), strict=True))
            yield node.func.attr, [*map(ast.unparse, node.args)], keywords


@pytest.mark.parametrize(("blocking", "original"), [*PAIRS.items(), (sync.Store, store.Store)])
def test_method_calls_its_twin_with_its_own_parameters(blocking, original):
    for name, method in public(blocking).items():
        twin = getattr(original, ASYNC_NAMES.get(name, name), None)
        if not inspect.isfunction(method) or method is twin:
            continue
        calls = [*delegations(method)]
        assert calls or name in OWN_CODE, f"{name} does not call its twin"
        for called, arguments, keywords in calls:
            assert called == twin.__name__, name
            given = inspect.signature(twin).bind("self", *arguments, **keywords).arguments
            assert given == {each: each for each in inspect.signature(method).parameters}, name


class CreatedError(Exception):
    """Ends a constructor at the point where it creates its twin."""


@pytest.mark.parametrize(
    ("blocking", "original", "place"),
    [
        (sync.Participant, clusterconsensus.Participant, "participant.Participant"),
        (sync.Client, Client, "client.Client"),
        (sync.StoreClient, store.StoreClient, "store.client.StoreClient"),
        (sync.Store, store.SharedStore, "store.embedded.Store"),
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
