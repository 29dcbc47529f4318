"""The library evaluates no annotation of a custom state or a handler, because it needs none."""

import sys
from typing import TYPE_CHECKING

import pytest

from clusterconsensus import Machine, OutboxHandler, SettingsError, outbox
from clusterconsensus.jobs.functions import for_ticks
from clusterconsensus.state import check_state
lazy from tests.machine.never_imported import Change

if TYPE_CHECKING:
    from clusterconsensus import Context
    from clusterconsensus.store import Tick


class Total:
    def apply(self, change: Change, context: Context) -> Later: ...

    def snapshot(self) -> Later: ...

    def install(self, snapshot: Later) -> None: ...


class Shop(Machine, atomic_since=1):
    unpaid: dict[str, int] = {}  # noqa: RUF012

    @outbox("unpaid")
    def charged(self, key: str, cents: int, receipt: str) -> None: ...


class Later:
    pass


@pytest.fixture(autouse=True)
def attempted_imports(monkeypatch):
    attempts = []

    class Finder:
        def find_spec(self, name, *_):
            attempts.append(name)

    monkeypatch.setattr(sys, "meta_path", [Finder(), *sys.meta_path])
    yield
    assert "tests.machine.never_imported" not in attempts


def test_custom_state_is_checked_without_its_annotations():
    class Narrow(Total):
        def apply(self, change: Context) -> None: ...

    check_state(Total())
    with pytest.raises(SettingsError, match=r"Narrow\.apply"):
        check_state(Narrow())


def test_outbox_handler_is_checked_without_its_annotations():
    def charge(key: Change, cents: Context) -> Later: ...

    def narrow(key: Context) -> None: ...

    assert OutboxHandler(Shop.charged, charge).function is charge
    with pytest.raises((TypeError, SettingsError), match="key"):
        OutboxHandler(Shop.charged, narrow)


def test_scheduled_job_receives_a_tick_that_only_type_checkers_know():
    def report(when: Tick | None = None) -> Context:
        return when

    assert for_ticks(report)("tick") == "tick"
