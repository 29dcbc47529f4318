"""The ratios of the comparison, and their table."""

from collections.abc import Mapping
from itertools import chain

from rich.table import Table

from bench.compare.django.deployments import VARIANTS, available_variants
from bench.support.figures import Figures, Summary, comparison_cell

SECTIONS = {
    "time: lower is better": {
        "session": "a request loads its session",
        "throttled": "it also passes a throttle",
        "enqueue": "one task",
        "start": "from enqueue, when idle",
    },
    "rate: higher is better": {
        "throttled_3": "from three processes",
        "backlog": "three workers run tasks",
    },
    "CPU time of one operation, in all processes": {
        "session_cpu": "",
        "throttled_cpu": "",
        "backlog_cpu": "",
    },
}
BASELINE = "postgres"


def add_ratios(figures: Figures) -> None:
    """Record the ratios to PostgreSQL."""
    for row in chain(*SECTIONS.values()):
        for variant in VARIANTS:
            if variant != BASELINE:
                name = f"django.{row}.{variant}"
                figures.ratio(f"ratio.{name}", [name], [f"django.{row}.{BASELINE}"])


def comparison_table(summaries: Mapping[str, Summary], disk: str) -> Table:
    """Return the table for the figures that were measured, given by name."""
    caption = "only clusterconsensus replicates; default Redis syncs nothing"
    if len(available_variants()) < len(VARIANTS):
        caption = "the empty columns need postgres, and valkey-server or redis-server, on the PATH"
    title = f"Django beside PostgreSQL and RQ: ratio and median (range of the rounds)\n{disk}"
    table = Table("", title=title, caption=caption)
    for heading in VARIANTS.values():
        table.add_column(heading, justify="right", no_wrap=True)
    for section, rows in SECTIONS.items():
        table.add_row(section, style="italic")
        for row, text in rows.items():
            baseline = f"django.{row}.{BASELINE}"
            cells = (comparison_cell(summaries, f"django.{row}.{v}", baseline) for v in VARIANTS)
            table.add_row(f"{row}: {text}" if text else row, *cells)
        table.add_section()
    return table
