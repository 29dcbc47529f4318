"""The demo's final check detects injected errors and reports no false positives."""

import io
from pathlib import Path

import pytest

from clusterconsensus import Context
from clusterconsensus.cli.demo.bank import ACCOUNTS, Bank, Book, book_of, transfer_of
from clusterconsensus.cli.demo.checker import JournalError, Verdict, check, outcomes_of
from clusterconsensus.cli.demo.plan import FaultKind, plan_faults
from clusterconsensus.cli.demo.report import Failover, Report, report_of
from clusterconsensus.cli.demo.writer import OutcomeFile, TransferOutcome, read_journal

SEED = 7
ACKNOWLEDGED = [f"w0.0.{number}" for number in range(1, 40)]
UNKNOWN = ["w0.1.1", "w0.1.2"]
REFUSED = ["w0.2.1"]
FATES = {
    **dict.fromkeys(ACKNOWLEDGED, TransferOutcome.ACKNOWLEDGED),
    **dict.fromkeys(UNKNOWN, TransferOutcome.UNKNOWN),
    **dict.fromkeys(REFUSED, TransferOutcome.REFUSED),
}


def a_book(*, without: str = "", twice: str = "", extra: tuple[str, ...] = ()) -> Book:
    applied = [(key, 2 if key == twice else 1) for key in ACKNOWLEDGED if key != without]
    return book_of([*applied, *((key, 1) for key in extra)], SEED)


def a_report(verdict: Verdict) -> Report:
    faults = [Failover(kind=FaultKind.KILL, victim="a", seconds=0.5)]
    return report_of(verdict, members=3, seed=SEED, writing_seconds=2.0, faults=faults)


def test_correct_ledgers_pass_the_check() -> None:
    verdict = check(FATES, [a_book(), a_book(), a_book()], SEED)
    assert not verdict.fault_found
    assert (verdict.acknowledged, verdict.unknown, verdict.refused) == (39, 2, 1)
    report = a_report(verdict)
    assert report.exit_status == 0
    assert report.changes_per_second == 19.5
    assert report.failovers == [0.5]


def test_transfer_with_unknown_outcome_may_be_applied_on_all_members() -> None:
    assert not check(FATES, [a_book(extra=("w0.1.2",))] * 3, SEED).fault_found


def test_transfer_lost_on_one_member_is_detected() -> None:
    verdict = check(FATES, [a_book(), a_book(without="w0.0.9"), a_book()], SEED)
    assert verdict.lost == ("w0.0.9",)
    assert not verdict.members_agree
    assert a_report(verdict).exit_status == 1


def test_transfer_lost_on_all_members_is_detected() -> None:
    verdict = check(FATES, [a_book(without="w0.0.9")] * 3, SEED)
    assert verdict.lost == ("w0.0.9",)
    assert verdict.members_agree
    assert verdict.total_kept
    assert a_report(verdict).exit_status == 1


def test_receipt_that_all_members_have_changed_is_detected() -> None:
    book = a_book()
    book.receipts.update({"w0.0.1": "kept", "w0.0.2": "computed again"})
    assert not check(FATES, [book] * 3, SEED, {"w0.0.1": "kept"}).fault_found
    verdict = check(FATES, [book] * 3, SEED, {"w0.0.1": "kept", "w0.0.2": "acknowledged"})
    assert verdict.changed == ("w0.0.2",)
    assert verdict.members_agree
    assert (a_report(verdict).changed, a_report(verdict).exit_status) == (1, 1)


def test_transfer_applied_twice_is_detected_despite_correct_total() -> None:
    verdict = check(FATES, [a_book(twice="w0.0.3")] * 3, SEED)
    assert verdict.doubled == ("w0.0.3",)
    assert verdict.total_kept
    assert a_report(verdict).exit_status == 1


def test_transfer_with_unknown_outcome_applied_twice_is_detected() -> None:
    book = a_book(extra=("w0.1.1", "w0.1.1"))
    assert book.applied["w0.1.1"] == 2
    assert check(FATES, [book], SEED).doubled == ("w0.1.1",)


def test_wrong_total_balance_is_detected() -> None:
    book = a_book()
    book.balances[3] += 1
    verdict = check(FATES, [a_book(), book], SEED)
    assert not verdict.total_kept
    assert a_report(verdict).exit_status == 1


def test_wrong_account_balances_are_detected_despite_correct_total() -> None:
    book = a_book()
    book.balances[3] += 1
    book.balances[4] -= 1
    verdict = check(FATES, [book] * 3, SEED)
    assert verdict.total_kept
    assert not verdict.balances_right
    assert a_report(verdict).exit_status == 1


def test_a_refused_transfer_that_was_applied_is_found() -> None:
    verdict = check(FATES, [a_book(extra=("w0.2.1",))] * 3, SEED)
    assert verdict.wrongly_refused == ("w0.2.1",)
    assert a_report(verdict).exit_status == 1


def test_applied_transfer_that_was_never_issued_is_detected() -> None:
    verdict = check(FATES, [a_book(extra=("w9.9.9",))] * 3, SEED)
    assert verdict.made_up == ("w9.9.9",)
    assert a_report(verdict).exit_status == 1


def test_transfer_with_unknown_outcome_on_only_one_member_is_detected() -> None:
    verdict = check(FATES, [a_book(), a_book(extra=("w0.1.1",))], SEED)
    assert not verdict.members_agree
    assert a_report(verdict).exit_status == 1


def test_check_without_ledgers_raises_value_error() -> None:
    with pytest.raises(ValueError, match="no ledger"):
        check(FATES, [], SEED)


def test_transfer_journal_round_trips_outcomes(tmp_path: Path) -> None:
    path = tmp_path / "w0.journal"
    journal = OutcomeFile(path)
    journal.record(TransferOutcome.ACKNOWLEDGED, "w0.0.1")
    journal.record(TransferOutcome.UNKNOWN, "w0.0.2")
    assert list(read_journal(path)) == [
        (TransferOutcome.ACKNOWLEDGED, "w0.0.1"),
        (TransferOutcome.UNKNOWN, "w0.0.2"),
    ]
    journal.close()


def test_two_records_of_one_transfer_are_an_error() -> None:
    with pytest.raises(JournalError, match=r"w0\.0\.1 is recorded twice"):
        outcomes_of([(TransferOutcome.UNKNOWN, "w0.0.1"), (TransferOutcome.ACKNOWLEDGED, "w0.0.1")])


def test_bank_applies_and_counts_a_duplicate_transfer_twice() -> None:
    bank = Bank()
    transfer = transfer_of("w0.0.1", SEED)
    before = bank.book.total
    results = [bank.apply(transfer, Context(index, 0, 0.0, 1)) for index in (1, 2)]
    assert results == [1, 2]
    assert bank.book.balances[transfer.target] - 1_000 == 2 * transfer.amount
    assert bank.book.total == before


def test_installing_snapshot_replaces_bank_state() -> None:
    bank, other = Bank(), Bank()
    bank.apply(transfer_of("w0.0.1", SEED), Context(1, 0, 0.0, 1))
    other.apply(transfer_of("w0.0.2", SEED), Context(1, 0, 0.0, 1))
    other.install(io.BytesIO(bank.snapshot()))
    assert other.book == bank.book
    assert other.snapshot() == bank.snapshot()


def test_ledger_copy_is_independent_of_original() -> None:
    book = a_book()
    copy = book.copy()
    book.enter(transfer_of("w8.0.1", SEED))
    assert copy == a_book()


def test_generated_transfers_have_distinct_accounts_and_positive_amounts() -> None:
    for number in range(500):
        transfer = transfer_of(f"w0.0.{number}", SEED)
        assert transfer.source != transfer.target
        assert transfer.source in range(ACCOUNTS)
        assert transfer.target in range(ACCOUNTS)
        assert 1 <= transfer.amount <= 100
        assert transfer == transfer_of(f"w0.0.{number}", SEED)


def test_default_plan_has_at_least_five_faults_with_kills_and_pauses() -> None:
    faults = plan_faults(24.0, SEED)
    assert len(faults) >= 5
    assert {fault.kind for fault in faults} == {FaultKind.KILL, FaultKind.STOP}
    assert faults == plan_faults(24.0, SEED)
    times = [fault.at_seconds for fault in faults]
    assert times == sorted(times)
    assert times[-1] < 24.0


def test_shortest_demo_plan_has_one_kill_fault() -> None:
    (fault,) = plan_faults(3.0, SEED)
    assert fault.kind is FaultKind.KILL
