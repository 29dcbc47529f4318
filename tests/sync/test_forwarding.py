"""Methods that only delegate must pass on every argument, such as ``ttl`` or ``timeout``."""

import dis
import inspect

import pytest

from clusterconsensus import client
from clusterconsensus.store import api, local, shared
from clusterconsensus.store.caller import base
from clusterconsensus.store.caller.remote import key_client
from clusterconsensus.sync import client as sync_client
from clusterconsensus.sync import lock, mirror, participant, recipes, schedule
from clusterconsensus.sync import store as sync_store

MODULES = [client, key_client, api, base, local, shared]
MODULES += [sync_client, sync_store, lock, mirror, participant, recipes, schedule]


def unused_parameters(function):
    unused = set(inspect.signature(function).parameters) - {"self", "cls"}
    for each in dis.get_instructions(function):
        if any(kind in each.opname for kind in ("LOAD_FAST", "LOAD_DEREF", "LOAD_CLOSURE")):
            unused -= set(each.argval) if isinstance(each.argval, tuple) else {each.argval}
    return unused


def test_an_unused_parameter_is_found():
    assert unused_parameters(lambda a, b, c: (a, lambda: b)) == {"c"}


@pytest.mark.parametrize("module", MODULES, ids=lambda module: module.__name__)
def test_public_methods_use_all_their_parameters(module):
    methods = [
        inspect.unwrap(method)
        for _, kind in inspect.getmembers(module, inspect.isclass)
        if kind.__module__ == module.__name__
        for name, method in vars(kind).items()
        if inspect.isfunction(method) and (name == "__init__" or not name.startswith("_"))
    ]
    assert methods
    for method in methods:
        assert not unused_parameters(method), method.__qualname__
