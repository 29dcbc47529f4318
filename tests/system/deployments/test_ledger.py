"""The ledger of ``make hosts`` finds each kind of fault, and nothing in a clean step."""

import pytest

from tests.system.deployments.ledger import Ledger


@pytest.fixture
def ledger():
    """Orders 0 and 1 were acknowledged and shipped."""
    ledger = Ledger()
    ledger.acknowledged = {0: 1, 1: 1}
    ledger.reports = [("shipped", "0"), ("shipped", "1")]
    return ledger


@pytest.mark.parametrize("unanswered", [0, 1])
def test_order_without_a_response_may_be_applied_or_not(ledger, unanswered):
    assert ledger.check([1, 1, unanswered], is_planned=True) == []


def test_lost_write_is_found_unless_a_restore_has_discarded_it(ledger):
    assert ledger.check([1, 0], is_planned=False) == ["1 lost writes: [1]"]
    ledger.forget(1, 2)
    assert ledger.check([1, 0], is_planned=False) == []
    assert ledger.check([0, 0], is_planned=False) == ["1 lost writes: [0]"]


def test_doubled_write_is_found_in_a_response_and_after_an_error(ledger):
    ledger.acknowledged[0] = 2
    assert ledger.check([1, 1, 2], is_planned=False) == ["2 doubled writes: [0, 2]"]


def test_lost_job_is_found(ledger):
    ledger.reports.pop()
    assert ledger.check([1, 1], is_planned=False) == ["1 lost jobs: [1]"]


@pytest.mark.parametrize("is_planned", [True, False])
def test_failed_call_and_repeated_job_are_faults_only_in_a_planned_step(ledger, is_planned):
    assert ledger.check([1, 1], is_planned=True) == []
    ledger.errors.append("status 500")
    ledger.reports.append(("shipped", "0"))
    faults = ["1 failed calls: ['status 500']", "1 repeated jobs: ['shipped 0']"]
    assert ledger.check([1, 1], is_planned=is_planned) == faults * is_planned
    assert ledger.check([1, 1], is_planned=True) == []


def test_long_job_may_be_started_again_in_a_later_step_but_only_once(ledger):
    video = [("started", "video-c"), ("finished", "video-c")]
    for runs, faults in [(1, 0), (1, 0), (2, 1)]:
        ledger.expect_again("video-c")
        ledger.reports += video * runs
        assert len(ledger.check([1, 1], is_planned=True)) == faults


def test_job_runs_until_it_has_finished(ledger):
    ledger.reports += [("started", "tick-1"), ("started", "tick-2"), ("finished", "tick-1")]
    assert ledger.running() == {"tick-2"}
