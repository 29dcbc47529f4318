"""The ratios of the comparison, and their table."""

from collections.abc import Mapping

from rich.table import Table

from bench.compare.store.deployments import VARIANTS
from bench.support.figures import Figures, Summary, comparison_cell

TIMES = {
    "watch": "write to watcher at a follower",
    "lock": "uncontended cycle",
    "put": "one client",
    "range": "10,000 keys",
    "cli": "get one key",
}
RATES = {
    "lock_line": "30 waiters, once each",
    "lock_30": "30 contenders, repeatedly",
    "put_64": "64 outstanding",
}
QUEUES = {
    "take": "with acknowledgement, against a put",
    "delivery_100": "idle consumers, against 1",
}
QUEUE_BASELINES = {"take": "put_follower", "delivery_100": "delivery_1"}
SECTIONS = (
    ("time: lower is better", TIMES),
    ("rate: higher is better", RATES),
    ("queues: ratios within each column", QUEUES),
)


def _baseline(row: str, variant: str) -> str:
    return f"store.{QUEUE_BASELINES[row]}.{variant}" if row in QUEUES else f"store.{row}.etcd"


def add_ratios(figures: Figures) -> None:
    """Record the ratios to etcd, and those of queues to their baselines."""
    for row in (*TIMES, *RATES, *QUEUES):
        for variant in VARIANTS:
            if variant != "etcd":
                name = f"store.{row}.{variant}"
                figures.ratio(f"ratio.{name}", [name], [_baseline(row, variant)])


def comparison_table(summaries: Mapping[str, Summary]) -> Table:
    """Return the table for the figures that were measured, given by name."""

    def cell(row: str, variant: str) -> str:
        return comparison_cell(summaries, f"store.{row}.{variant}", _baseline(row, variant))

    table = Table(
        "",
        title="The store beside etcd: ratio and median (range of the rounds)",
        caption="etcd and the etcd port have the same client; an embedded store needs no client",
    )
    for heading in VARIANTS.values():
        table.add_column(heading, justify="right")
    for title, rows in SECTIONS:
        table.add_row(title, style="italic")
        for row, text in rows.items():
            table.add_row(f"{row}: {text}", *(cell(row, each) for each in VARIANTS))
        table.add_section()
    return table
