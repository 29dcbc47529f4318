"""The simulator and ``check_state`` with classes whose calls run once."""

import io
import itertools
import uuid
from typing import Any

import msgspec
import pytest

from clusterconsensus import Index, Machine, Table
from clusterconsensus.cli import failure_report
from clusterconsensus.simulation import OwnWorkload, Recorder, check_state, draw, run
from clusterconsensus.simulation.runner.options import Options, run_seed
from clusterconsensus.simulation.runner.seeds import Violation
from clusterconsensus.verification.runs import seeds


def no_rows():
    return {}


class Tickets(Machine):
    issued: Table[str, bytes] = no_rows()

    def issue(self, owner: bytes | None) -> tuple[str, bytes]:
        ticket = uuid.uuid4()
        self.issued[str(ticket)] = owner or b""
        return str(ticket), ticket.bytes


def any_ticket(rng):
    return ["issue", [rng.choice((None, b"\xff"))], {}]


class Words(Machine):
    def first(self) -> list[str]:
        return list({f"word {number}" for number in range(20)})


def first_word(rng):
    return ["first", [], {}]


def findings_of(kind, *arguments):
    findings = check_state(lambda: kind(), lambda rng: ["add", list(arguments), {}], changes=5)
    assert not findings.not_checked
    return [(each.rule, each.severity) for each in findings]


@pytest.mark.essential
def test_nondeterministic_class_passes_with_external_clients_and_a_failover():
    plan = draw(1, members=3, seconds=1.0, faults=("outside", "kill-master"), workload="own")
    plan = msgspec.structs.replace(plan, clients=3, burst=2, pause_seconds=0.2)
    result = run(plan, workload=OwnWorkload(Tickets, any_ticket))
    assert result.violation is None
    assert result.sometimes["call from outside ok"]
    assert result.sometimes["mastership"] > 1


@pytest.mark.slow
def test_recording_describes_runs_and_parts_and_leaves_the_trace_unchanged():
    plan = seeds.short_plan(1, faults=())
    recorded = seeds.run_plan(plan, Recorder())
    assert recorded.violation is None
    assert recorded.trace == seeds.run_plan(plan).trace
    text = msgspec.json.encode(recorded.recording).decode()
    for words in ("part of a record", "in the preceding parts", "bytes of writes", "their record"):
        assert words in text


@pytest.mark.slow
def test_failure_of_a_nondeterministic_class_is_reported_although_it_does_not_repeat(
    capsys, tmp_path
):
    options = Options(
        members=1, seconds=1.0, state=f"{__name__}:Tickets", changes=f"{__name__}:any_ticket"
    )
    result = run_seed(1, options)
    result.violation, result.trace = Violation("safety", "I-14", "made up", 1.0), "other"
    out = io.StringIO()
    failure_report.print_failure(result, options, out, report=tmp_path / "a.html", may_shrink=True)
    assert capsys.readouterr().err.count("seed 1 cannot be repeated") == 2
    assert "Make apply depend" not in out.getvalue()
    assert (tmp_path / "a.html").exists()


@pytest.mark.essential
def test_check_state_only_warns_that_a_nondeterministic_class_cannot_repeat_a_seed():
    findings = check_state(Tickets, any_ticket, changes=5)
    assert findings.ok
    [warning] = findings.warnings
    assert "cannot be repeated" in warning.seen


@pytest.mark.slow
def test_check_state_warns_of_results_that_differ_only_between_processes():
    findings = check_state(Words, first_word, changes=2, hash_seeds=(0, 1))
    assert findings.ok
    [warning] = findings.warnings
    assert "cannot be repeated: with PYTHONHASHSEED=0" in warning.seen


def test_check_state_finds_a_value_that_cannot_be_stored():
    class Keeper(Machine):
        kept: Any = None

        def add(self, is_plain: bool) -> None:
            self.kept = 1 if is_plain else object()

    assert findings_of(Keeper, True) == []
    assert ("snapshot", "error") in findings_of(Keeper, False)


def test_check_state_finds_a_result_that_cannot_be_encoded():
    class Opaque(Machine):
        def add(self) -> Any:
            return object()

    assert findings_of(Opaque) == [("results", "error")]


@pytest.mark.parametrize(("atomic_since", "is_found"), [(None, True), (1, False)])
def test_check_state_finds_a_failed_call_that_keeps_its_changes(atomic_since, is_found):
    class Counter(Machine, atomic_since=atomic_since):
        count: int = 0

        def add(self) -> None:
            self.count += 1
            if self.context.token % 2:
                raise ValueError("odd")

    assert findings_of(Counter) == [("raising", "error")] * is_found


@pytest.mark.parametrize("step", [0, 1])
def test_check_state_finds_an_index_key_that_depends_on_more_than_the_row(step):
    ticks = itertools.count(step=step)

    class Counts(Machine):
        counts: Table[int, int] = no_rows()
        by_count = Index(counts, lambda count: count + next(ticks))

        def add(self) -> None:
            self.counts[len(self.counts)] = 1

    assert findings_of(Counts) == [("indexes", "error")] * step
