"""The ratios of the comparison, and their table."""

from collections.abc import Mapping
from typing import NamedTuple

from rich.table import Table

from bench.support.figures import Figures, Summary, comparison_cell


class Row(NamedTuple):
    title: str
    unit: str


ROWS = {
    "delay": Row("delay", "ms"),
    "lone": Row("delay().get(), idle *", "ms"),
    "backlog": Row("backlog", "1/s"),
    "backlog_results": Row("backlog with results *", "1/s"),
    "failover_delay": Row("leader killed: longest gap between sends", "ms"),
    "failover_start": Row("leader killed: longest gap between starts", "ms"),
    "failover_raised": Row("leader killed: delay raised", "tasks"),
    "failover_lost": Row("leader killed: lost", "tasks"),
    "memory_servers": Row("servers' memory", "MiB"),
    "memory_worker": Row("a worker's memory", "MiB"),
}
HEADINGS = {
    "rabbitmq": "RabbitMQ",
    "clients": "clients of serve",
    "shared": "shared member",
    "valkey": "default Valkey",
}
RESULTS_NOTE = "* RabbitMQ's results are in one Valkey, which neither syncs nor replicates"
NO_RABBITMQ = (
    "RabbitMQ was not measured: that needs rabbitmq-server, Erlang and valkey-server on the PATH, "
    "and the extra 'bench'"
)


def _baseline(row: str) -> str:
    return f"celery.{row}.rabbitmq"


def add_ratios(figures: Figures) -> None:
    """Record the ratios to RabbitMQ."""
    for row in ROWS:
        for variant in HEADINGS:
            name = f"celery.{row}.{variant}"
            if name != _baseline(row):
                figures.ratio(f"ratio.{name}", [name], [_baseline(row)])


def comparison_table(summaries: Mapping[str, Summary]) -> Table:
    """Return the table for the figures that were measured, given by name."""
    table = Table(
        "",
        title="Celery beside RabbitMQ: ratio and median (range of the rounds)",
        caption=RESULTS_NOTE if _baseline("lone") in summaries else NO_RABBITMQ,
    )
    for heading in HEADINGS.values():
        table.add_column(heading, justify="right", no_wrap=True)
    for row, (title, _) in ROWS.items():
        names = [f"celery.{row}.{variant}" for variant in HEADINGS]
        table.add_row(title, *(comparison_cell(summaries, name, _baseline(row)) for name in names))
    return table
