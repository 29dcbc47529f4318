"""The ratios of the comparison, and their table."""

from collections.abc import Mapping

from rich.table import Table

from bench.compare.web.deployments import NO_REDIS, VARIANTS, redis_server
from bench.support.figures import Figures, Summary, comparison_cell

SECTIONS = {
    "time: lower is better": {
        "get": "one key",
        "get_local": 'consistency="local"',
        "increment": "a rate limit",
        "lock": "acquire and release",
        "enqueue": "one job",
        "start": "a new worker, to its first get",
    },
    "rate: higher is better": {
        "increment_8": "8 processes, one counter",
        "jobs": "4 consumers with run",
        "jobs_take": "the same with take",
        "jobs_huey": "the same with huey",
    },
    "jobs with 4 consumers: ratio of take to RQ on default Redis": {
        "jobs_rq": "one producer",
        "jobs_rq_4": "four producers",
        "jobs_rq_backlog": "a backlog",
    },
    "time to enqueue 10,000: ratio to RQ's enqueue_many on default Redis": {
        "bulk_tasks": "enqueue_many, target at most 2",
        "bulk_values": "put_many, target below 1",
    },
    "time of an increment at a follower when the master fails": {
        "failover_killed": "",
        "failover_frozen": "",
    },
    "time of an increment, at 120 a second": {
        "busy_none": "no worker computes",
        "busy_none_p99": "",
        "busy_30": "one per host computes 30 %",
        "busy_30_p99": "",
        "busy_job": "one at the master computes",
        "busy_job_p99": "",
        "busy_thread": "the caller's process computes",
    },
    "CPU time of one operation, in all processes": dict.fromkeys(
        [
            f"{row}_cpu"
            for row in ("get", "increment", "lock", "enqueue", "increment_8", "jobs_take")
        ],
        "",
    ),
    "idle, with a mirror and a schedule in each worker": {
        "idle_cpu": "of one core",
        "idle_log": "changes",
        "idle_disk": "pages written",
        "idle_consumer_cpu": "and a consumer",
        "idle_consumer_log": "",
        "idle_consumer_disk": "",
    },
    "memory": {
        "memory_worker": "resident",
        "memory_server": "resident, at the end",
        "memory_all": "proportional",
    },
}


def _baseline(row: str) -> str:
    return f"web.{row}.{'redis' if row.startswith(('jobs_rq', 'bulk_')) else 'durable'}"


def add_ratios(figures: Figures) -> None:
    """Record the ratios to durable Redis, or to RQ."""
    for rows in SECTIONS.values():
        for row in rows:
            for variant in VARIANTS:
                if (name := f"web.{row}.{variant}") != _baseline(row):
                    figures.ratio(f"ratio.{name}", [name], [_baseline(row)])


def comparison_table(summaries: Mapping[str, Summary], disk: str) -> Table:
    """Return the table for the figures that were measured, given by name."""

    def cell(row: str, variant: str) -> str:
        return comparison_cell(summaries, f"web.{row}.{variant}", _baseline(row))

    caption = "durable Redis syncs each write on a primary and on one of two replicas"
    table = Table(
        "",
        title=f"Web workers beside Redis: ratio and median (range of the rounds)\n{disk}",
        caption=caption if redis_server() else NO_REDIS,
    )
    for heading in VARIANTS.values():
        table.add_column(heading, justify="right", no_wrap=True)
    for title, rows in SECTIONS.items():
        cells = {row: [cell(row, variant) for variant in VARIANTS] for row in rows}
        if measured := [row for row in rows if any(cells[row])]:
            table.add_row(title, style="italic")
            for row in measured:
                table.add_row(f"{row}: {rows[row]}" if rows[row] else row, *cells[row])
            table.add_section()
    return table
