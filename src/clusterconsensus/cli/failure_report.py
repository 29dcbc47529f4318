"""Text report of a simulated run: its fault plan, the violation, and how to reproduce it."""

import shutil
import sys
import textwrap
from pathlib import Path
from typing import TextIO

from clusterconsensus.cli.atomic_write import write_text
from clusterconsensus.simulation.faults.plan import BY_NAME, Plan
from clusterconsensus.simulation.report.explanations import explain
from clusterconsensus.simulation.report.recording import Recorder, Recording
from clusterconsensus.simulation.report.report import render
from clusterconsensus.simulation.runner.options import Options, run_seed
from clusterconsensus.simulation.runner.seeds import Result, Violation
from clusterconsensus.simulation.runner.shrinking import BUDGET_RUNS, shrink
from clusterconsensus.simulation.runner.worker_pool import DIED

SAFETY, LIVENESS, CRASH = 1, 3, 4
"""Exit statuses."""

STATUS = {"safety": SAFETY, "liveness": LIVENESS, "crash": CRASH}

WIDEST_COLUMNS = 100
KEPT_LINES = 200_000

NOT_EQUAL = ("I-13", "I-14")
STATE_ADVICE = (
    "Your state returns different results for the same changes, or its snapshot is incomplete. "
    "Make apply depend only on the change, the context and the state: use context.time instead "
    "of a clock, put random numbers into the change, and sort a set before iterating over it. "
    "Make snapshot save every field and install replace every field."
)


class NotRepeatedError(Exception):
    """Running the same seed again gave a different trace."""


def _print_not_repeated(seed: int, consequence: str) -> None:
    text = f"seed {seed} cannot be repeated, because the class is not deterministic"
    print(f"warning: {text}. {consequence}", file=sys.stderr)


def print_paragraph(text: str, out: TextIO, indent: int = 0) -> None:
    """Print a paragraph that fits the terminal."""
    width = max(30, min(WIDEST_COLUMNS, shutil.get_terminal_size().columns))
    pad = " " * indent
    print(
        textwrap.fill(
            text,
            width,
            initial_indent=pad,
            subsequent_indent=pad,
            break_long_words=False,
            break_on_hyphens=False,
        ),
        file=out,
    )


def head(violation: Violation) -> str:
    """Return a one-line summary of a violation."""
    when = f" at {violation.at:.6f} s" if violation.at else ""
    if violation.kind == "crash":
        return f"crash{when}: {violation.rule}"
    return f"{violation.rule} is violated ({violation.kind}){when}"


def print_explanation(violation: Violation, out: TextIO) -> None:
    """Print an explanation of the violated rule for readers who do not know the protocol."""
    promise, meaning, _ = explain("crash" if violation.kind == "crash" else violation.rule)
    print_paragraph(f"What should hold: {promise}", out, 2)
    print_paragraph(f"What it means: {meaning}", out, 2)


def print_plan(plan: Plan, out: TextIO) -> None:
    """Print the settings and the faults that a seed will use."""
    settings = plan.settings
    spare = f", {plan.spare} to spare" if plan.spare else ""
    members = "1 member" if plan.members == 1 else f"{plan.members} members"
    print(
        f"seed {plan.seed}: {members}{spare}, workload {plan.workload} of {plan.clients} clients, "
        f"{plan.seconds:g} s of faults",
        file=out,
    )
    print(
        f"  election timeout {settings.election_timeout_seconds:g} s, heartbeat "
        f"{settings.heartbeat_seconds:g} s, sessions expire after "
        f"{settings.session_expiry_seconds:g} s",
        file=out,
    )
    if not plan.actions:
        print("  no faults", file=out)
        return
    print("  action   at       fault", file=out)
    for action in plan.actions:
        print(
            f"  {action.number:>6}  {action.at:>7.3f}  {action.fault:<22}  "
            f"{BY_NAME[action.fault].what}",
            file=out,
        )


def record(seed: int, options: Options, plan: Plan, expected: Result) -> Recording:
    """Run a seed again and record all its events.

    Arguments:
        seed: The seed.
        options: The options of the original run.
        plan: The fault plan of the original run.
        expected: The result of the original run.

    Raises:
        NotRepeatedError: the trace differs from the original.
    """
    recorder = Recorder(
        title=f"seed {seed}, {expected.workload} on {plan.members} members",
        command=options.command(seed, plan),
        seed=seed,
        faults=plan.faults,
        max_others=KEPT_LINES,
    )
    result = run_seed(seed, options, plan=plan, recorder=recorder)
    if result.trace != expected.trace and options.may_vary:
        _print_not_repeated(seed, "The recording shows another run of it")
    elif result.trace != expected.trace:
        raise NotRepeatedError(
            f"seed {seed} is not reproducible: its trace is {result.trace} and was {expected.trace}"
        )
    assert result.recording is not None
    return result.recording


def write_page(path: Path, recording: Recording, out: TextIO) -> None:
    """Write the HTML report of a run.

    Raises:
        OSError: the file cannot be written.
    """
    write_text(path, render(recording))
    print(f"  report:   {path}", file=out)


def print_failure(
    result: Result,
    options: Options,
    out: TextIO,
    *,
    report: Path | None,
    may_shrink: bool,
) -> None:
    """Print a failed seed, minimize its fault plan, and write the HTML report.

    Arguments:
        result: A result that has a violation.
        options: The options of the run.
        out: The output stream.
        report: The path of the HTML report, or None for no report.
        may_shrink: Whether to minimize the fault plan.

    Raises:
        NotRepeatedError: the failure was not reproducible.
        OSError: the page cannot be written.
    """
    assert result.violation is not None
    seed = result.seed
    if result.violation.rule == DIED or not result.trace:
        _print_violation(result, options, out)
        print("  (the seed crashed its process, so it cannot be minimized or reported)", file=out)
        return
    plan = smaller = options.plan(seed)
    if report is None:
        _print_violation(result, options, out)
        if may_shrink:
            _print_smaller(plan, _shrink(plan, result, options, out)[0], options, out)
        print("  add --report FILE.html for a timeline of the run", file=out)
        return
    # The smaller run has other calls and times, and the text must name those of the report.
    try:
        if may_shrink:
            smaller, result = _shrink(plan, result, options, out)
    finally:
        _print_violation(result, options, out)
    if may_shrink:
        _print_smaller(plan, smaller, options, out)
    if smaller != plan:
        print_paragraph("The text above and the report describe the smaller run.", out, 12)
    write_page(report, record(seed, options, smaller, result), out)


def _print_violation(result: Result, options: Options, out: TextIO) -> None:
    violation = result.violation
    assert violation is not None
    print(f"seed {result.seed}: {head(violation)}", file=out)
    print_paragraph(violation.text, out, 2)
    print(file=out)
    print_explanation(violation, out)
    if options.state and violation.rule in NOT_EQUAL and not options.may_vary:
        print_paragraph(f"What to change: {STATE_ADVICE}", out, 2)
    print(file=out)
    print(f"  replay:   {options.command(result.seed)}", file=out, flush=True)


def _shrink(plan: Plan, result: Result, options: Options, out: TextIO) -> tuple[Plan, Result]:
    violation = result.violation
    assert violation is not None
    seed = result.seed
    if sys.stdout.isatty():
        print(f"  (minimizing the fault plan, in at most {BUDGET_RUNS} runs)", file=out, flush=True)
    try:
        return shrink(plan, violation, lambda candidate: run_seed(seed, options, plan=candidate))
    except ValueError as error:
        if options.may_vary:
            _print_not_repeated(seed, "Its fault plan cannot be minimized")
            return plan, result
        raise NotRepeatedError(str(error)) from error


def _print_smaller(plan: Plan, smaller: Plan, options: Options, out: TextIO) -> None:
    if smaller == plan:
        verdict = "was not reduced" if options.may_vary else "is already minimal"
        print(f"  the fault plan {verdict}", file=out)
        return
    kinds = ", ".join(dict.fromkeys(action.fault for action in smaller.actions))
    print(f"  smaller:  {options.command(plan.seed, smaller)}", file=out)
    print_paragraph(
        f"which takes {len(smaller.actions)} of {len(plan.actions)} actions"
        f"{f' ({kinds})' if kinds else ''} and {smaller.seconds:g} of {plan.seconds:g} s",
        out,
        12,
    )
