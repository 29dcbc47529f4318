"""A task gets an outcome that fits, whatever Celery adds to its result."""

import pytest
from celery import exceptions, states, uuid
from celery.app.task import Context

from clusterconsensus.store.model.limits import MAX_VALUE_BYTES
from tests.celery_adapter.backend_support import application

LONG = "x" * MAX_VALUE_BYTES


@pytest.fixture(params=["json", "pickle"])
def app(store, request):
    settings = {"result_serializer": request.param, "accept_content": [request.param]}
    with application(result_extended=True, **settings) as app:
        yield app


@pytest.mark.slow
def test_many_subtasks_are_shortened_with_one_warning(app, caplog):
    children = [app.AsyncResult(f"{number:01000}") for number in range(2000)]
    request = Context(id=uuid(), args=[1])
    request.children.extend([*children, app.GroupResult("large", children)])
    app.backend.store_result(request.id, 1, "PROGRESS", request=request)
    app.backend.mark_as_done(request.id, 2, request)
    result = app.AsyncResult(request.id)
    assert (result.result, result.args, result.children) == (2, [1], children[-9:])
    assert caplog.text.count(f"in the state of task {request.id!r}") == 1


@pytest.mark.parametrize(
    "addition",
    [{"args": [LONG]}, {"kwargs": {"a": LONG}}, {"stamps": {"a": LONG}, "stamped_headers": ["a"]}],
)
def test_only_the_largest_addition_is_shortened(app, addition):
    traceback = "t" * 100_000
    app.backend.mark_as_failure("a", KeyError(1), traceback, Context(addition, task="name"))
    result = app.AsyncResult("a")
    assert (result.result.args, result.traceback, result.name) == ((1,), traceback, "name")


@pytest.mark.parametrize("state", sorted(states.EXCEPTION_STATES))
def test_long_error_keeps_its_class_and_both_ends(app, state):
    text = f"first {LONG} last"
    app.backend.store_result("a", LookupError(404, text), state, f"first {text}")
    result = app.AsyncResult("a")
    assert (result.state, type(result.result), result.result.args[0]) == (state, LookupError, 404)
    for shortened in (result.result.args[1], result.traceback):
        assert (shortened[:5], "omitted" in shortened, shortened[-4:]) == ("first", True, "last")


def test_error_with_many_arguments_or_a_large_attribute_is_stored(app):
    error = LookupError(*[f"{number:05000}" for number in range(400)])
    error.response = LONG
    app.backend.mark_as_failure("a", error)
    assert app.AsyncResult("a").result.args == error.args[:10]


def test_error_that_fits_alone_is_intact(app):
    message = LONG[1000:]
    app.backend.mark_as_failure("a", LookupError(message), "t" * 5000)
    assert app.AsyncResult("a").result.args == (message,)


@pytest.mark.parametrize("state", [states.SUCCESS, "PROGRESS", None])
def test_value_of_the_task_is_never_shortened(app, caplog, state):
    with pytest.raises(exceptions.BackendStoreError) as raised:
        app.backend.store_result(uuid(), {"exc_message": LONG}, state)
    assert str(MAX_VALUE_BYTES) in repr(raised.value)
    assert "shortened" not in caplog.text
