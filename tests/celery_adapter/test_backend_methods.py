"""Each public method of Celery's key-value backends works with its keywords, or is documented."""

import inspect
from collections.abc import Iterator
from unittest.mock import Mock

import pytest
from celery import states
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend

from clusterconsensus.celery import Backend
from tests.celery_adapter.backend_support import application
from tests.support.documents import values

METHODS = {
    name: list(inspect.signature(method).parameters.values())[1:]
    for name, method in inspect.getmembers(KeyValueStoreBackend, inspect.isfunction)
    if not name.startswith("_") and name != "key_t"
}


def arguments_for(app, method):
    """Return a value for each keyword: its default, or an example."""
    result = app.AsyncResult("a")
    group = app.GroupResult("g", [result])
    callback = app.signature("callback", task_id="callback")
    examples = {
        "body": callback,
        "callback": callback,
        "chord_id": "g",
        "chord_size": 2,
        "compression": None,
        "data": 1,
        "exc": KeyError(),
        "group_id": "g",
        "header_result": group,
        "header_result_args": ("g", [result]),
        "key": "key",
        "keys": ["key"],
        "meta": {"status": states.SUCCESS},
        "payload": app.backend.encode({"status": states.SUCCESS}),
        "producer": None,
        "request": Context(id="a", group="g", chord=callback),
        "result": group if method in ("iter_native", "save_group") else result,
        "state": states.SUCCESS,
        "task_id": "a",
        "task_ids": ["a"],
        "value": "60",
    }
    return {
        each.name: examples[each.name] if each.default is each.empty else each.default
        for each in METHODS[method]
        if each.kind is not each.VAR_KEYWORD
    }


@pytest.mark.slow
def test_manual_lists_exactly_the_unsupported_methods(store):
    app = application()
    app.send_task = Mock()
    unsupported = set()
    for method in METHODS:
        app.backend.mark_as_done("a", 1)
        try:
            raise KeyError("some methods need a current exception")
        except KeyError:
            try:
                returned = getattr(app.backend, method)(**arguments_for(app, method))
                assert not isinstance(returned, Iterator) or list(returned), method
            except NotImplementedError:
                unsupported.add(method)
    assert unsupported == set(values("celery/unsupported-backend-methods"))


@pytest.mark.parametrize("method", sorted(METHODS.keys() & vars(Backend).keys()))
def test_override_keeps_the_order_and_the_defaults_of_its_parameters(method):
    _, *own = inspect.signature(getattr(Backend, method)).parameters.values()
    without_types = [each.replace(annotation=each.empty) for each in own]
    assert without_types[: len(METHODS[method])] == METHODS[method]
