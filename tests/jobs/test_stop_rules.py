"""When and where a thread may be stopped, decided step by step and without a second thread."""

import contextlib
import contextvars
import dis
import sys
from types import FunctionType, SimpleNamespace
from unittest.mock import Mock

import pytest

from clusterconsensus.jobs import thread_stop, time_limit
from clusterconsensus.jobs.running_job import HANG_SECONDS, RunningJob
from clusterconsensus.jobs.stop_points import stop_points
from clusterconsensus.jobs.thread_stop import PATIENCE_SECONDS, JobStopped, ThreadStop
from clusterconsensus.store import Entry
from tests.jobs.stop_oracle import faults


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=100)
    for module in (thread_stop, time_limit):
        monkeypatch.setattr(module, "steady_seconds", lambda: clock.now)
    return clock


def visit_places(visit):
    visit("plain")
    visit("entering")
    try:
        visit("block")
        try:
            int("text")
        except ValueError:
            visit("except")
    finally:
        visit("finally")
    visit("after")


def places_where(check):
    """Return the places at which a check of the innermost two frames is true, or stops the job."""

    def visit(place):
        try:
            is_found = check([sys._getframe(), sys._getframe(1)])
        except JobStopped:
            is_found = True
        found.extend([place] if is_found else [])

    found = []
    visit_places(visit)
    return found


def test_stop_waits_for_a_cleanup_always_and_for_an_entry_or_a_handler_briefly(clock):
    stop = ThreadStop(allows := Mock(return_value=False))
    assert (places_where(stop._raise_if_safe), stop.was_raised) == ([], False)
    allows.return_value = True
    assert places_where(stop._raise_if_safe) == ["plain", "block", "after"]
    clock.now += PATIENCE_SECONDS
    assert places_where(stop._raise_if_safe) == ["plain", "entering", "block", "except", "after"]
    assert stop.was_raised


@pytest.mark.parametrize("tool", [None, 4])
def test_request_waits_for_a_cleanup_and_without_monitoring_only_briefly(clock, monkeypatch, tool):
    monkeypatch.setattr(thread_stop, "_tool", lambda: tool)
    monkeypatch.setattr(thread_stop, "_update_events", Mock())
    monkeypatch.setattr(thread_stop, "_pending", {})
    stop = ThreadStop(allows := Mock(return_value=True))
    stop._raise_soon = lambda frames: True
    assert not stop.request([])
    assert places_where(lambda frames: not stop.request(frames)) == ["finally"]
    clock.now += PATIENCE_SECONDS
    assert places_where(lambda frames: not stop.request(frames)) == (["finally"] if tool else [])
    allows.return_value = False
    assert places_where(stop.request) == []


def function_of(path):
    """Return a function with a module and a name, which calls the next or returns its frame."""

    def call(get_frame, *inner):
        return inner[0](get_frame, *inner[1:]) if inner else get_frame()

    module, name = path.split(":")
    code = call.__code__.replace(co_name=name.rpartition(".")[2], co_qualname=name)
    return FunctionType(code, {"__name__": module})


@pytest.mark.parametrize(
    ("stack", "is_safe"),
    [
        ("app:job json:dumps", True),
        ("app:job logging.handlers:acquire", False),
        ("app:job threading:wait", True),
        ("app:job logging:format app:__str__", True),
        ("app:job clusterconsensus.sync:put", False),
        ("app:job clusterconsensus.sync:put json:dumps", False),
        ("app:job clusterconsensus.sync:Latch.wait", True),
        ("app:job asgiref.sync:call threading:wait", False),
        ("app:job weakref:remove app:close", False),
        ("app:job app:__del__ app:close", False),
        ("app:job app:on_collection app:close", False),
    ],
)
def test_stop_lands_only_where_it_harms_no_library_and_is_not_lost(monkeypatch, stack, is_safe):
    callbacks = [print, function_of("app:on_collection")]
    monkeypatch.setattr(thread_stop, "gc", SimpleNamespace(callbacks=callbacks))
    frame = function_of(f"{time_limit.__name__}:call")(
        sys._getframe, *map(function_of, stack.split())
    )
    stop, frames = ThreadStop(lambda: True), list(thread_stop._outwards(frame))
    assert not stop._raise_soon(frames)  # the thread has moved on
    with contextlib.suppress(JobStopped):
        stop._raise_if_safe(frames)
    assert (len(frames), stop.was_raised) == (len(stack.split()), is_safe)


@pytest.mark.parametrize(("taken", "free"), [([], 4), ([4], 3), ([3, 4], None)])
def test_monitoring_takes_only_a_free_id_and_is_reset_in_a_fork(monkeypatch, taken, free):
    monkeypatch.setattr(
        thread_stop, "_monitoring", api := Mock(get_tool=dict.fromkeys(taken, "").get)
    )
    monkeypatch.setattr(thread_stop, "os", system := Mock())
    assert thread_stop._tool.__wrapped__() == free
    assert api.use_tool_id.called == api.register_callback.called == bool(free)
    if free:
        system.register_at_fork.assert_called_once_with(after_in_child=thread_stop._pending.clear)


def test_callback_stops_its_thread_once_and_is_disabled_beyond_its_budget(monkeypatch):
    def responses(offset):
        return [thread_stop._on_instruction(code, offset) for _ in range(3)]

    code, disable = visit_places.__code__, sys.monitoring.DISABLE
    assert responses(2) == [None] * 3
    entry = thread_stop._Monitored(code, {2, 4}, 0, {2: 2, 4: float("inf")})
    monkeypatch.setattr(thread_stop, "_monitored", {id(code): entry})
    assert [*map(responses, (0, 2, 4))] == [[disable] * 3, [None, None, disable], [None] * 3]
    assert entry.calls == {2: 3}
    stop, here = Mock(was_raised=False), thread_stop.threading.get_ident()
    monkeypatch.setattr(thread_stop, "_pending", {here: stop})
    for stop.was_raised, response in [(False, None), (True, disable)]:
        assert (responses(2), stop._raise_if_safe.call_count) == ([response] * 3, 3)
    assert stop._raise_if_safe.call_args.args[0][0].f_code is responses.__code__


def test_stop_can_precede_an_acquisition_but_not_separate_it_from_its_guard():
    def job(pool):
        connection = pool.acquire()
        try:
            connection.work()
        finally:
            connection.release()

    points = stop_points(job.__code__)
    steps = [each for each in dis.get_instructions(job) if each.offset in points.entering]
    assert "STORE_FAST" in [each.opname for each in steps]
    assert [each.opname for each in steps if each.offset in points.safe] == ["CALL"]


def test_safe_points_of_nested_blocks_agree_with_the_syntax_tree():
    source = """
def job(items, lock):
    for item in items:
        with lock, item:
            if item.is_done:
                continue
            try:
                while item.step():
                    if not item.is_valid:
                        return item
            except KeyError:
                item.skip()
            except:
                break
            finally:
                with lock:
                    item.close()
        item.note()
"""
    checked, wrong = faults(source)
    assert (checked > 0, wrong) == (True, [])


@pytest.mark.parametrize(("is_held", "due"), [(True, 105), (False, 100)])
@pytest.mark.parametrize(("is_async", "head_start"), [(False, 0), (True, HANG_SECONDS / 2)])
def test_watcher_stops_wakes_and_reports_a_blocked_job_on_time(
    clock, monkeypatch, is_held, due, is_async, head_start
):
    def wait(seconds):
        clock.now += seconds
        return clock.now > 109

    def create():
        with attempt.running():
            return time_limit.TimeLimit(5, "late", stops=True, is_async=is_async)

    def request(frames):
        requests.append(clock.now)
        return len(requests) > 1

    requests, wakes, hangs = [], [], []
    monkeypatch.setattr(time_limit, "RETRY_SECONDS", 0.125)
    attempt = RunningJob(
        "job", Mock(Entry, held=is_held), 30, Mock(), lambda: hangs.append(clock.now)
    )
    limit = contextvars.Context().run(create)
    limit._has_left.wait, limit._stop.request = wait, request
    limit._hooks.wake = lambda frames: wakes.append(clock.now)
    limit._watch()
    first = due + head_start
    assert (requests[:2], requests[-2:]) == ([first, first + 0.125], [108.75, 109])
    assert wakes[:2] == [first + 0.125, first + 0.125 + time_limit.WAKE_SECONDS]
    assert (hangs, limit.has_expired) == ([105 + HANG_SECONDS], True)


def test_expression_of_a_with_statement_is_no_cleanup():
    def connect():
        return contextlib.nullcontext(sys._getframe(1).f_lasti)

    def job():
        with connect() as offset:
            return offset

    assert job() not in stop_points(job.__code__).cleanup
