"""A library may time its own work, but a clock that it reads for the state is an error."""

import time
from importlib import import_module

import pytest

from clusterconsensus import Machine
from clusterconsensus.machine.protection.forbidden_calls import CallDetector
from clusterconsensus.simulation import check_state
from tests.simulation.wrong_states import Map

LIBRARY = """
import time

def timed():
    time.perf_counter()

def stamped():
    time.time()

def expiring():
    time.monotonic()

def default(function):
    function()
"""
library = {"__name__": "library"}
exec(compile(LIBRARY, "/site-packages/library.py", "exec"), library)


class Timed(Machine):
    def work(self) -> None:
        library["timed"]()


def errors(factory, workload=lambda rng: f"note {rng.randrange(99)}"):
    return [each.seen for each in check_state(factory, workload, changes=6).errors]


@pytest.mark.essential
@pytest.mark.parametrize(
    ("call", "is_allowed"),
    [
        pytest.param(library["timed"], True, id="stopwatch"),
        pytest.param(library["stamped"], False, id="wall clock"),
        pytest.param(library["expiring"], False, id="monotonic clock"),
        pytest.param(lambda: library["default"](time.perf_counter), False, id="passed stopwatch"),
        pytest.param(lambda: time.perf_counter(), False, id="stopwatch of the state"),
    ],
)
def test_only_the_stopwatch_of_a_library_is_allowed(call, is_allowed):
    class Calling(Map):
        def apply(self, change, context):
            call()
            return super().apply(change, context)

    found = errors(Calling, lambda rng: ["put", "pear", 1])
    assert [seen.rpartition(", ")[2] for seen in found] == ([] if is_allowed else ["a clock"])


def test_stopwatch_of_a_library_is_an_error_in_a_machine():
    (seen,) = errors(lambda: Timed(), lambda rng: ("work", (), {}))
    assert seen.endswith("calls library.timed, a clock")


def test_detector_of_a_running_member_reports_the_stopwatch_of_a_library():
    detector = CallDetector(Timed)
    detector.run(Timed().work)
    assert [call.called for call in detector.calls] == ["library.timed"]


@pytest.fixture
def states():
    """Import SQLAlchemy only for the slow tests."""
    return import_module("tests.simulation.sqlalchemy_states")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Mapper", "Unpooled", "Recycling"])
def test_correct_state_on_sqlalchemy_passes_the_checks(states, name):
    assert errors(lambda: getattr(states, name)()) == []


@pytest.mark.slow
@pytest.mark.parametrize("column", ["in_lambda", "wall", "monotonic", "stopwatch", "date"])
def test_clock_in_the_default_of_a_column_is_an_error(states, column):
    def with_default():
        state = states.Mapper()
        state.times = {name: value for name, value in states.TIMES.items() if name != column}
        return state

    (seen,) = errors(with_default)
    assert seen.endswith("a clock")
