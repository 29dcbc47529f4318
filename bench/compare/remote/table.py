"""The ratios of the comparison, and their table."""

from collections.abc import Mapping

from rich.table import Table

from bench.compare.remote.deployments import SYSTEMS
from bench.compare.remote.scenarios import ROWS
from bench.support.figures import Figures, Summary, comparison_cell

SECTIONS = {
    f"{heading}{extent}": {
        f"remote.{security}.{name}{suffix}": row.title for name, row in ROWS.items()
    }
    for suffix, extent in (("", ""), ("_cpu", ": CPU time of one operation, in all processes"))
    for security, heading in (("plain", "without TLS"), ("tls", "with TLS"))
}
"""The title of each row by the prefix of its figures, under the heading of each section."""


def add_ratios(figures: Figures) -> None:
    """Record the ratios to durable Valkey."""
    for rows in SECTIONS.values():
        for row in rows:
            for system in ("etcd", "ours"):
                figures.ratio(f"ratio.{row}.{system}", [f"{row}.{system}"], [f"{row}.valkey"])


def comparison_table(summaries: Mapping[str, Summary]) -> Table:
    """Return the table for the figures that were measured, given by name."""
    measured = {name.rpartition(".")[2] for name in summaries}
    notes = ["Valkey confirms no read with a majority; the other clients list a follower first"]
    notes += [f"{SYSTEMS[each]} was not measured" for each in SYSTEMS if each not in measured]
    table = Table(
        "",
        title="Remote clients: ratio to durable Valkey, and median (range of the rounds)",
        caption="; ".join(notes),
    )
    for heading in SYSTEMS.values():
        table.add_column(heading, justify="right", no_wrap=True)
    for heading, rows in SECTIONS.items():
        table.add_row(heading, style="italic")
        for row, title in rows.items():
            cells = (
                comparison_cell(summaries, f"{row}.{each}", f"{row}.valkey") for each in SYSTEMS
            )
            table.add_row(title, *cells)
        table.add_section()
    return table
