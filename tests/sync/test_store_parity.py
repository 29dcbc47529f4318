"""The blocking store and recipes have every async call, with the same arguments."""

import ast
import inspect
import textwrap

import pytest

from clusterconsensus import store, sync
from clusterconsensus.client import Client
from clusterconsensus.sync import recipes
from clusterconsensus.sync.bridge import ASYNC_NAMES
from tests.sync.helpers import parameters, public

PAIRS = [(sync.Client, Client), (sync.BaseStore, store.BaseStore), (sync.Lock, store.BaseLock)] + [
    (getattr(recipes, name), getattr(store, name))
    for name in ("Barrier", "Counter", "Election", "Group", "Map", "Queue")
]
ASYNC_ONLY = {
    sync.BaseStore: {
        "leases",
        "ask",
        "ask_all",
        "change",
        "watch_range",
        "now",
        "spawn",
        "settle",
        "chance",
    },
    sync.Lock: {"holding", "end"},
    recipes.Group: {"all_of_it"},
}


@pytest.mark.parametrize(("blocking", "original"), PAIRS)
def test_wrapper_has_every_call_and_passes_on_every_argument(blocking, original):
    here = {ASYNC_NAMES.get(name, name): found for name, found in public(blocking).items()}
    there = public(original)
    assert {*here} == {*there} - ASYNC_ONLY.get(blocking, set())
    for name, found in here.items():
        assert inspect.getdoc(found) == inspect.getdoc(there[name])
        if inspect.isfunction(found):
            assert parameters(found) == parameters(there[name]), name
            tree = ast.parse(textwrap.dedent(inspect.getsource(found)))
            used = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
            assert {each.name for each in parameters(found)} <= used, name


def test_client_takes_the_arguments_of_the_async_client():
    assert parameters(sync.Client)[:-1] == parameters(Client)
