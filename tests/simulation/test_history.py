"""The recording of client operations in a history."""

import math

import pytest

from clusterconsensus.simulation.checkers.history import NEVER, History, describe


def test_step_counter_orders_operations_with_equal_timestamps() -> None:
    history = History()
    first = history.begin("a", ("put", "x", 1), 1.0)
    second = history.begin("b", ("get", "x"), 1.0)
    history.end(first, 1.0, "ok", None)
    third = history.begin("a", ("get", "x"), 1.0)
    history.end(third, 1.0, "ok", 1)
    history.end(second, 1.0, "ok", 1)
    assert [operation.number for operation in history.operations] == [1, 2, 3]
    assert first.returned_step < third.invoked_step
    assert not first.returned_step < second.invoked_step
    assert not second.returned_step < third.invoked_step
    assert first.returned == second.returned == 1.0


@pytest.mark.parametrize("unknown", [True, False])
def test_operation_with_unknown_outcome_has_no_return_time(unknown: bool) -> None:
    history = History()
    operation = history.begin("a", ("put", "x", 1), 1.0)
    if unknown:
        history.end(operation, 2.0, "unknown")
    later = history.begin("a", ("get", "x"), 3.0)
    assert operation.returned == math.inf
    assert operation.returned_step == NEVER > later.invoked_step
    assert list(history.relevant()) == [operation, later]


def test_unapplied_operation_is_excluded_from_relevant_history() -> None:
    history = History()
    refused = history.begin("a", ("put", "x", 1), 1.0)
    history.end(refused, 2.0, "not applied")
    waiting = history.begin("a", ("get", "x"), 2.0)
    assert list(history.relevant()) == [waiting]
    assert history.operations == [refused, waiting]


def test_ending_operation_twice_raises() -> None:
    history = History()
    operation = history.begin("a", ("get", "x"), 1.0)
    with pytest.raises(ValueError, match="cannot end"):
        history.end(operation, 1.5, "waits")
    history.end(operation, 2.0, "ok", 5)
    with pytest.raises(ValueError, match="has already ended"):
        history.end(operation, 3.0, "unknown")
    assert (operation.outcome, operation.result, operation.returned) == ("ok", 5, 2.0)


def test_describe_formats_each_outcome() -> None:
    history = History()
    put = history.begin("c1", ("put", "x", 5), 1.25)
    assert describe(put) == "#1 c1 put('x', 5) waits, since 1.250000 s"
    history.end(put, 1.5, "ok", 4)
    put.place = 17
    assert (
        describe(put) == "#1 c1 put('x', 5) returned 4, 1.250000 s to 1.500000 s, at 17 in the log"
    )
    pop = history.begin("c2", ("pop",), 2.0)
    history.end(pop, 2.5, "unknown")
    assert describe(pop) == "#2 c2 pop() is unknown, since 2.000000 s"
    add = history.begin("c2", ("add", 1), 3.0)
    history.end(add, 3.5, "not applied")
    assert describe(add) == "#3 c2 add(1) not applied, 3.000000 s to 3.500000 s"
