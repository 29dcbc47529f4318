"""The table of the comparison."""

from collections.abc import Mapping

from rich.table import Table

from bench.compare.overload.calls import RECOVERED_PERCENT, WINDOW_SECONDS
from bench.compare.overload.deployments import SHARE, SYSTEMS
from bench.compare.overload.scenarios import FAULTS, SIZES
from bench.support.figures import Summary, comparison_cell

COSTS = {
    "write_cpu": "CPU time for one write",
    "handshake_cpu": "CPU time for one TLS handshake",
    "client_memory": "memory for each connected client",
}
STEADY_LOAD = {
    "clients": "clients",
    "connections": "their TLS connections",
    "offered": "offered writes",
    "busiest": "busiest member's use of its CPU limit",
}
EFFECTS = {
    "early_rate": "rate in the first half of the observation",
    "late_rate": "rate in the second half",
    "recovery": f"time until the rate stays above {RECOVERED_PERCENT} %",
    "failed": "failed calls",
}
SECTIONS = {
    "costs, in all members together": COSTS,
    "before any fault": STEADY_LOAD,
    **{
        f"after {fault.title}": {f"{name}.{effect}": title for effect, title in EFFECTS.items()}
        for name, fault in FAULTS.items()
    },
}
"""The title of each row by the name of its figures, under the heading of each section."""


def comparison_table(summaries: Mapping[str, Summary]) -> Table:
    """Return the table for the figures that were measured, given by name."""
    measured = {name.rpartition(".")[2] for name in summaries}
    notes = [
        "a write is an increment, or a put for etcd",
        "rates are relative to the offered one",
        f"times count from a fault's end, in steps of {WINDOW_SECONDS} s",
        *(f"{SYSTEMS[each]} was not measured" for each in SYSTEMS if each not in measured),
    ]
    table = Table(
        "",
        title=f"Many clients with TLS, and members with {SHARE:g} cores each",
        caption="; ".join(notes),
    )
    columns = [(size, system) for size in SIZES for system in SYSTEMS]
    for size, system in columns:
        members = "1 member" if size == 1 else f"{size} members"
        table.add_column(f"{SYSTEMS[system]}\n{members}", justify="right", no_wrap=True)
    for heading, rows in SECTIONS.items():
        table.add_row(heading, style="italic")
        for row, title in rows.items():
            names = (f"overload.{size}.{row}.{system}" for size, system in columns)
            table.add_row(title, *(comparison_cell(summaries, name, name) for name in names))
        table.add_section()
    return table
