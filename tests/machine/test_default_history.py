"""A member's record of its defaults, from one start to the next."""

from dataclasses import field, make_dataclass
from unittest.mock import Mock

import msgspec
import pytest

from clusterconsensus.machine.default_history import DefaultHistory, Start
from clusterconsensus.machine.fields import record_fields


class Run:
    """A start with a record type that has the given defaults. A callable is a factory."""

    def __init__(self, previous=None, *, is_next_version=True, **defaults):
        declared = [
            (name, int, field(default_factory=default) if callable(default) else default)
            for name, default in defaults.items()
        ]
        self.kind = make_dataclass("Order", declared)
        self.fields = {each.key: each for each in record_fields(self.kind)}
        self.history = DefaultHistory()
        saved = previous.history.histories if previous else {}
        start = Start(base_seq=0, snapshot_seq=0, last_seq=5, is_next_version=is_next_version)
        self.history.resume(saved, {self.kind: self.fields.values()}, start)

    def earlier_default(self, key):
        saved = self.history.earlier_default(self.kind, self.fields[key])
        return None if saved is None else saved.load(int)


def factory(value):
    """Return a factory whose result is known only by calling it."""
    return lambda: value


def test_generations_follow_the_order_of_the_deploys():
    first = Run(a=0, b=0)
    second = Run(first, c=0, a=1, b=0)
    third = Run(second, d=0, c=0, a=1, b=0)
    a, b, c, d, missing = (third.history.generation(third.kind, key) for key in "abcde")
    assert 0 == missing < a == b < c < d


@pytest.mark.parametrize(
    ("default", "is_guess"), [(object(), False), (msgspec.UNSET, False), (1, True)]
)
def test_sentinel_is_no_guess_and_needs_no_snapshot(default, is_guess):
    run = Run(Run(a=0), is_next_version=False, a=0, b=default)
    assert run.earlier_default("b") is None
    assert run.history.has_guessed == is_guess
    assert not run.history.needs_snapshot


def test_sentinel_that_becomes_a_value_is_refused():
    added = Run(Run(a=0), a=0, b=object())
    with pytest.raises(TypeError, match=r"Order\.b has changed"):
        Run(added, a=0, b=1).earlier_default("b")


def test_factory_of_an_original_field_runs_only_when_data_needs_it():
    next_number = Mock(return_value=1)
    restarted = Run(Run(a=next_number), a=next_number)
    next_number.assert_not_called()
    assert restarted.earlier_default("a") is None
    assert Run(restarted, a=factory(2)).earlier_default("a") == 1


def test_default_that_follows_a_factory_which_never_ran_is_a_guess():
    run = Run(Run(a=factory(1)), a=2)
    assert run.earlier_default("a") is None
    assert run.history.has_guessed


def test_factory_of_an_added_field_is_recorded_before_data_needs_it():
    added = Run(Run(a=0), a=0, b=factory(1))
    changed = Run(added, a=0, b=factory(2))
    assert changed.earlier_default("b") == 1
    assert not changed.history.has_guessed


def test_constant_of_an_original_field_is_recorded_before_data_needs_it():
    assert Run(Run(a=1), a=2).earlier_default("a") == 1


def test_constant_that_replaces_an_unused_factory_is_recorded():
    constant = Run(Run(a=factory(1)), a=2)
    assert Run(constant, a=3).earlier_default("a") == 2


def test_varying_factory_needs_a_snapshot_and_is_not_run_by_later_starts():
    next_number = Mock(side_effect=range(1000))
    added = Run(Run(a=0), a=0, b=next_number)
    assert added.history.needs_snapshot
    next_number.reset_mock()
    Run(added, a=0, b=next_number)
    next_number.assert_not_called()


def test_restart_leaves_the_record_of_a_skipped_version_unchanged():
    added = Run(Run(a=0), is_next_version=False, a=0, b=1)
    assert Run(added, a=0, b=1).history.histories == added.history.histories
