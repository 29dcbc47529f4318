"""The demo's display: a live view on a terminal, plain lines elsewhere, and a final table.

The live view needs a large enough terminal with cursor control. It uses the real terminal size
instead of ``COLUMNS``, because a wrapped line would break the layout. Pipes, logs and small or dumb
terminals get one line per event.
"""

from rich.console import (
    Console,
    Group,
    JustifyMethod,
    OverflowMethod,
    RenderableType,
)
from rich.live import Live
from rich.table import Table
from rich.text import Text

from clusterconsensus.cli.console import bars, terminal_size
from clusterconsensus.cli.demo.bank import ACCOUNTS, OPENING_BALANCE
from clusterconsensus.cli.demo.processes import ProcessState
from clusterconsensus.cli.demo.report import Failover, Report
from clusterconsensus.cli.demo.view_model import MemberScene, Scene, View

MIN_LIVE_COLUMNS = 32
MIN_LIVE_LINES = 14
MIN_TABLE_COLUMNS = 46
PROGRESS_SECONDS = 3.0

SHOWN_EVENTS = 12

COLUMNS = {"member": 0, "process": 0, "role": 0, "log": 46, "commit": 58, "ballot": 68, "pid": 80}
"""Columns of the member table, with the minimum terminal width for each."""

PROCESS_TEXTS = {
    ProcessState.UP: ("up", ""),
    ProcessState.DOWN: ("killed", "red"),
    ProcessState.STOPPED: ("frozen", "yellow"),
}
ROLE_STYLES = {"master": "bold green", "pending": "green", "candidate": "yellow"}


def make_view(console: Console) -> View:
    """Return the live view if the terminal supports it, otherwise the line view."""
    size = terminal_size()
    if (
        size is not None
        and console.is_terminal
        and not console.is_dumb_terminal
        and size.width >= MIN_LIVE_COLUMNS
        and size.height >= MIN_LIVE_LINES
    ):
        return LiveView(console)
    return LinesView(console)


def _opening(scene: Scene) -> str:
    count = len(scene.members)
    members = "1 member" if count == 1 else f"{count} members"
    patience = (
        "" if count >= 3 else " The majority needs every member, so a fault stops all writes."
    )
    faults = "1 fault" if scene.faults_planned == 1 else f"{scene.faults_planned} faults"
    return (
        f"{members} on this machine, a bank of {ACCOUNTS} accounts with {OPENING_BALANCE} each, "
        f"{faults} to come. Seed {scene.seed}.{patience}"
    )


class LinesView:
    """A display that prints one line per event, and progress periodically."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._progress_at = PROGRESS_SECONDS

    def start(self, scene: Scene) -> None:
        self._console.print(_opening(scene), soft_wrap=True)

    def event(self, scene: Scene) -> None:
        seconds, text = scene.events[-1]
        self._console.print(f"{seconds:6.1f} s  {text}", markup=False, soft_wrap=True)

    def refresh(self, scene: Scene) -> None:
        if scene.seconds < self._progress_at:
            return
        self._progress_at = scene.seconds + PROGRESS_SECONDS
        if scene.phase == "writing":
            rate = scene.rates[-1] if scene.rates else 0.0
            text = f"{scene.acknowledged:,} transfers acknowledged, {rate:,.0f} per second"
        else:
            text = f"{scene.phase} ..."
        self._console.print(f"{scene.seconds:6.1f} s  {text}", markup=False, soft_wrap=True)

    def close(self, scene: Scene) -> None:
        pass


class LiveView:
    """A display that is redrawn in place."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._live = Live(console=console, auto_refresh=False, redirect_stderr=False)

    def start(self, scene: Scene) -> None:
        self._live.start()

    def event(self, scene: Scene) -> None:
        self.refresh(scene)

    def refresh(self, scene: Scene) -> None:
        size = terminal_size()
        if size is not None:
            self._console.size = size
        self._live.update(picture(scene, self._console), refresh=True)

    def close(self, scene: Scene) -> None:
        self.refresh(scene)
        self._live.stop()


def picture(scene: Scene, console: Console) -> RenderableType:
    """Render the scene to fit the console."""
    size = console.size
    events = max(1, min(SHOWN_EVENTS, size.height - len(scene.members) - 10))
    cut: OverflowMethod = "crop" if console.options.ascii_only else "ellipsis"
    shown = [f"{seconds:6.1f} s  {text}" for seconds, text in list(scene.events)[-events:]]
    return Group(
        Text(_opening(scene), style="dim", no_wrap=True, overflow=cut),
        _members_table(scene, size.width, cut),
        _throughput(scene, console, cut),
        Text(f"{scene.seconds:6.1f} s  {scene.phase}", style="bold", no_wrap=True, overflow=cut),
        *(Text(line, no_wrap=True, overflow=cut) for line in shown),
    )


def _members_table(scene: Scene, width: int, cut: OverflowMethod) -> Table:
    """Build the member table. A narrow terminal gets fewer columns instead of wrapped ones."""
    table = Table()
    for name, needed_width in COLUMNS.items():
        if width >= needed_width:
            side: JustifyMethod = "right" if name in ("log", "commit", "pid") else "left"
            table.add_column(name, justify=side, no_wrap=True, overflow=cut)
    for member in scene.members:
        cells = _cells(member)
        table.add_row(*(cells[str(column.header)] for column in table.columns))
    return table


def _cells(member: MemberScene) -> dict[str, Text]:
    process, style = PROCESS_TEXTS[member.process]
    status = member.status
    cells = {"member": Text(member.id), "process": Text(process, style)}
    cells["pid"] = Text("" if member.pid is None else str(member.pid))
    if status is None:
        return cells | dict.fromkeys(("role", "log", "commit", "ballot"), Text("-", "dim"))
    role = status.role.removesuffix(" master")
    return cells | {
        "role": Text(role, ROLE_STYLES.get(role, "")),
        "log": Text(f"{status.last_sequence:,}"),
        "commit": Text(f"{status.commit:,}"),
        "ballot": Text(status.ballot),
    }


def _throughput(scene: Scene, console: Console, cut: OverflowMethod) -> Text:
    rate = scene.rates[-1] if scene.rates else 0.0
    numbers = f"{scene.acknowledged:,} done  {rate:,.0f}/s  {scene.unknown:,} unknown  "
    chart = bars(scene.rates, console.width - len(numbers), console)
    return Text(numbers, no_wrap=True, overflow=cut).append(chart, "cyan")


def print_report(report: Report, console: Console) -> None:
    """Print the final table and a one-sentence verdict."""
    rate = f"{report.changes_per_second:,.0f} per second"
    findings = {
        "acknowledged": Text(f"{report.acknowledged:,} ({rate})"),
        "outcome unknown (allowed)": Text(f"{report.unknown:,}"),
        "acknowledged, but lost": _count(report.lost),
        "applied twice": _count(report.doubled),
        "refused, but applied": _count(report.wrongly_refused),
        "applied, but never issued": _count(report.made_up),
        "total kept": _yes(report.total_kept),
        "balances fit the transfers": _yes(report.balances_right),
        "all members equal": _yes(report.members_agree),
    }
    if isinstance(report.changed, int):
        findings["receipt changed afterwards"] = _count(report.changed)
    failovers = {
        _fault_name(number, fault): Text(f"{fault.seconds:.3f} s")
        for number, fault in enumerate(report.faults, start=1)
    }
    if console.width < MIN_TABLE_COLUMNS:
        for name, finding in (findings | failovers).items():
            console.print(Text(f"{name}: ").append_text(finding))
    else:
        table = Table(show_header=False)
        table.add_column()
        table.add_column(justify="right")
        for rows in (findings, failovers):
            for name, finding in rows.items():
                table.add_row(name, finding)
            table.add_section()
        console.print(table)
    if report.ok:
        count = len(report.failovers)
        failovers_text = "1 fail-over" if count == 1 else f"{count} fail-overs"
        console.print(f"{failovers_text}; nothing was lost and nothing was done twice.")
        return
    console.print("The check failed: the cluster violated its guarantees.", style="bold red")
    if report.lost_examples:
        console.print(f"Lost, for example: {', '.join(report.lost_examples)}", markup=False)
    if report.doubled_examples:
        console.print(f"Twice, for example: {', '.join(report.doubled_examples)}", markup=False)


def _fault_name(number: int, fault: Failover) -> str:
    return f"fail-over {number}: {fault.kind} to {fault.victim}"


def _count(number: int) -> Text:
    return Text(f"{number:,}", "bold red" if number else "green")


def _yes(good: bool) -> Text:
    return Text("yes", "green") if good else Text("NO", "bold red")
