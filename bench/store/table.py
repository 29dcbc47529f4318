"""The ratios of the comparison, and their table."""

from __future__ import annotations

from collections.abc import Mapping

from rich.table import Table

from bench.figures import Figures, readable
from bench.store.deployments import VARIANTS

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
    ("time: lower is better", " ms", TIMES),
    ("rate: higher is better", "/s", RATES),
    ("queues: ratios within each column", " ms", QUEUES),
)


def add_ratios(figures: Figures) -> None:
    """Record the ratios to etcd, and those of queues to their baselines."""
    for row in (*TIMES, *RATES, *QUEUES):
        for variant in VARIANTS:
            if variant != "etcd":
                name = f"store.{row}.{variant}"
                baseline = f"{QUEUE_BASELINES[row]}.{variant}" if row in QUEUES else f"{row}.etcd"
                figures.ratio(f"ratio.{name}", [name], [f"store.{baseline}"])


def comparison_table(medians: Mapping[str, float]) -> Table:
    """Return the table for the medians of all figures, given by name."""

    def cell(name: str, unit: str) -> str:
        if name not in medians:
            return ""
        value, ratio = readable(medians[name]) + unit, medians.get(f"ratio.{name}")
        return value if ratio is None else f"[bold]{ratio:.2f}[/bold] ({value})"

    table = Table(
        "",
        title="The store beside etcd: ratio (value), medians of the rounds",
        caption="etcd and the etcd port have the same client; an embedded store needs no client",
    )
    for heading in VARIANTS.values():
        table.add_column(heading, justify="right")
    for title, unit, rows in SECTIONS:
        table.add_row(title, style="italic")
        for row, text in rows.items():
            table.add_row(
                f"{row}: {text}", *(cell(f"store.{row}.{each}", unit) for each in VARIANTS)
            )
        table.add_section()
    return table
