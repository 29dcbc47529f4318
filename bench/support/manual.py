"""The tables of the manual and of the README, as Markdown.

``python -m bench.support.manual REPORT.json...`` prints them from the reports of earlier runs.
"""

import argparse
import re
import statistics
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from bench.support.figures import Summary
from bench.support.report import Report

STAGES = (
    *("classes", "class_calls", "store", "remote", "web", "celery", "pysyncobj", "submit"),
    *("overload", "service", "watches", "history", "snapshot", "pauses", "disk_crash"),
)
WEB_ROWS = (
    *("get", "get_local", "increment", "lock", "increment_8"),
    *("jobs_rq", "jobs_rq_backlog", "idle", "failover"),
)
SLOW_DISK_ROWS = ("increment", "lock", "increment_8")
SIMULATED = "simulated."
"""The prefix that tells the figures of a simulated disk from the others."""
COUNTS = ("", "connections")
"""The units of the figures that are shown exactly, and without their unit."""
SUFFIXES = {"1/s": "/s", "% of a core": " %", "us": " \N{MICRO SIGN}s"}


class Table(NamedTuple):
    """A table, with the name of the figure for each cell.

    A name is a regular expression. If it matches several figures, the highest of each round counts.
    """

    title: str
    headings: Sequence[str]
    rows: Mapping[str, Sequence[str]]


def _grid(title: str, name: str, columns: Mapping[str, str], rows: Mapping[str, str]) -> Table:
    """Return a table whose figures are ``name``, filled with the key of a row and of a column."""
    cells = {text: [name.format(row, each) for each in columns] for row, text in rows.items()}
    return Table(title, list(columns.values()), cells)


_SHARED = '`shared="process"`'
_LOCK = "acquire and release a free lock"
_COUNTER = "8 processes increment one counter"
_LOCAL = 'the same with `consistency="local"`'
_SYSTEMS = {
    "client": "a `Client`",
    "embedded": "embedded",
    "postgres": "PostgreSQL",
    "restate": "Restate",
    "dbos": "DBOS",
}
_CLASS_ROWS = {
    "write": "one write",
    "read": "one read",
    "one_key": "64 tasks write one key",
    "many_keys": "64 tasks write 64 keys",
    "reads": "64 tasks read",
    "threads": "32 threads write",
    "processes": "8 blocking processes write",
    "effect": "from a call to its effect",
    "effects": "calls with an effect",
    "pause": "pause after the leader is killed †",
}

TABLES = (
    _grid("A class beside PostgreSQL, Restate and DBOS", "classes.{}.{}", _SYSTEMS, _CLASS_ROWS),
    _grid(
        "A class's client in other cases",
        "class_calls.{}.{}",
        {
            "client": "a `Client`",
            "postgres": "PostgreSQL",
            "baseline": "0.17.0",
            "tls": "with TLS",
            "large": "10 KB",
            "large_baseline": "10 KB, 0.17.0",
        },
        _CLASS_ROWS,
    ),
    *(
        _grid(
            f"Remote clients beside Valkey and etcd, {title}",
            f"remote.{security}.{{}}.{{}}",
            {"valkey": "durable Valkey", "etcd": "etcd", "ours": "`StoreClient`"},
            {
                "get": "get one key",
                "get_local": _LOCAL,
                "put": "put one key",
                "increment": "increment a rate limit",
                "lock": _LOCK,
                "processes": _COUNTER,
                "threads": "32 threads of one process put",
                "tasks": "64 async tasks of one process put",
            },
        )
        for security, title in (("plain", "without TLS"), ("tls", "with mutual TLS"))
    ),
    Table(
        "Many clients after a fault",
        ["etcd, one member", "store, one member", "etcd, three", "store, three"],
        {
            text: [f"overload.{size}.{row}.{each}" for size in (1, 3) for each in ("etcd", "ours")]
            for row, text in {
                "pause.recovery": "a pause of 3 s: time below 70 %",
                "pause.failed": "a pause of 3 s: failed calls",
                "restart.recovery": "a restart: time below 70 %",
                "restart.failed": "a restart: failed calls",
                "kill.recovery": "a killed master: time below 70 %",
                "kill.failed": "a killed master: failed calls",
                "write_cpu": "CPU time of one write, in all members",
                "handshake_writes": "one TLS handshake costs as much as",
                "client_memory": "memory for each client",
            }.items()
        },
    ),
    _grid(
        "The store beside etcd",
        "store.{}.{}",
        {
            "etcd": "etcd",
            "port": "our etcd port",
            "client": "`StoreClient`",
            "embedded": "embedded `Store`",
        },
        {
            "watch": "from a write to a watcher at a follower, idle cluster",
            "lock": f"{_LOCK}, at a follower",
            "put": "one put at a time, at the master",
            "range": "read 10,000 keys, at a follower",
            "lock_30": "lock handovers, 30 contenders that acquire repeatedly",
            "put_64": "puts with 64 in flight, at the master",
            "delivery_1": "from a queue's put to its acknowledgement, one idle consumer",
        },
    ),
    _grid(
        "Web workers beside Redis",
        "web.{}.{}",
        {
            "durable": "durable Redis",
            "shared": _SHARED,
            "redis": "default Redis",
        },
        {
            "get": "get one key",
            "get_local": _LOCAL,
            "increment": "increment a rate limit",
            "lock": _LOCK,
            "increment_8": _COUNTER,
            "increment_cpu": "CPU time of one increment, in all processes",
            "idle_consumer_cpu": (
                "share of a core when idle, with a mirror, a schedule and a consumer per worker"
            ),
        },
    ),
    _grid(
        "Web workers beside Redis, on the simulated disk",
        SIMULATED + "web.{}.{}",
        {"durable": "durable Redis", "shared": _SHARED, "client": "`sync.StoreClient`"},
        {"increment": "increment a rate limit", "lock": _LOCK, "increment_8": _COUNTER},
    ),
    _grid(
        "Queue entries beside RQ",
        "web.{}.{}",
        {"redis": "RQ on default Redis", "shared": _SHARED, "client": "`sync.StoreClient`"},
        {"jobs_rq": "from one producer", "jobs_rq_backlog": "from a backlog"},
    ),
    _grid(
        "When the master fails",
        "web.failover_{}.{}",
        {"shared": _SHARED, "client": "`sync.StoreClient`"},
        {"killed": "the master is killed", "frozen": "the master is frozen"},
    ),
    _grid(
        "Celery beside RabbitMQ",
        "celery.{}.{}",
        {
            "rabbitmq": "RabbitMQ",
            "clients": "clients of `serve`",
            "shared": "shared member",
            "valkey": "default Valkey",
        },
        {
            "delay": "`delay`",
            "lone": "`delay().get()`, idle †",
            "backlog": "tasks from a backlog",
            "backlog_results": "the same with results †",
            "failover_start": "longest gap between tasks after the leader is killed",
            "memory_servers": "memory of all servers",
            "memory_worker": "memory of a worker's five processes",
        },
    ),
    _grid(
        "A large store",
        "pauses.current.({}).longest_{}",
        {"block": "the loop alone", "block_with_threads": "with the other threads"},
        {
            "fill|catch_up|restart|election|writes": "up to 700,000 keys",
            "snapshots|clear": "growth to a million, snapshots and `clear`",
            "largest_writes": "atomic cache writes of 1,000 entries, which evict as many",
        },
    ),
    _grid(
        "A large store, memory",
        "pauses.current.{}",
        {"": "up to 700,000 keys"},
        {"memory": "a member's resident memory"},
    ),
    _grid(
        "A large `Machine`, beside PySyncObj",
        r"snapshot.\d+ records.{}.{}",
        {
            "default": "default settings",
            "snapshot_in_fork": "`snapshot_in_fork`",
            "pysyncobj": "PySyncObj",
        },
        {"longest_call": "longest call"},
    ),
    _grid(
        "Watches of a class",
        "service.{1}.{0}",
        {
            "plain": "no watches",
            "local_watches": "on the member",
            "remote_watches": "of remote clients",
        },
        {
            "cpu_per_call": "CPU time of a call, with many in flight",
            "serial_remote_call": "one remote call at a time",
        },
    ),
    _grid(
        "Ten thousand watches",
        "watches.{}.{}",
        {
            "idle_cpu": "share of a core without calls",
            "connections": "connections",
            "call.median": "median call",
            "call.p99": "99th percentile of calls",
            "lateness.median": "median lateness",
        },
        {
            "none": "no watches",
            "local_identical": "identical, on the member",
            "local_distinct": "distinct, on the member",
            "remote_identical": "identical, of a client",
            "remote_distinct": "distinct, of a client",
        },
    ),
    _grid(
        "Three watches",
        "watches.few_{}.lateness.median",
        {"": "three watches"},
        {"local": "median lateness on the member", "remote": "median lateness of a client"},
    ),
    _grid(
        "Timers of a class",
        "service.timer.lateness.{1}",
        {"median": "median", "max": "longest"},
        {"": "a timer is late by"},
    ),
    _grid(
        "History",
        "history.list.{}.{}.time",
        {"100000": "100,000 calls", "1000000": "1,000,000 calls"},
        {
            "without code": "without the class's code",
            "with results": "with results",
            "changed": "with `--changed`",
        },
    ),
    _grid(
        "History, memory",
        "history.list.{}.{}.memory",
        {"100000": "100,000 calls", "1000000": "1,000,000 calls"},
        {".*": "`history calls` needs"},
    ),
    _grid(
        "History, rate of calls",
        "history.calls.{1}",
        {"counts": "without an archive", "counts and archive": "with `archive_bytes`"},
        {"": "one member"},
    ),
    _grid(
        "A state on disk",
        "disk_crash.{}",
        {"": "`TransactionalState`"},
        {
            "start after a kill": "from a start after a kill until it serves",
            "rebuild after a kill": "the same with a rebuild",
            "memory under load": "memory under load",
            "plain.writes.rate": "concurrent writes",
            "plain.one writer.rate": "one write at a time",
            "plain.reads and writes.rate": "alternating reads and writes",
            ".*longest block": "longest block of the event loop",
        },
    ),
    _grid(
        "The engine",
        "{1}.{0}",
        {
            "pysyncobj.submit.leader": "PySyncObj, not synced",
            "pysyncobj_prompt.submit.leader": "the same without batching",
            "submit.master": "the engine, synced",
        },
        {
            "1.median": "one change at a time",
            "64.per_second": "64 in flight",
            "512.per_second": "512 in flight",
        },
    ),
    _grid(
        "README, a class",
        "class_calls.{}.{}",
        {each: _SYSTEMS[each] for each in ("client", "postgres")},
        _CLASS_ROWS,
    ),
    Table(
        "README, the store",
        ["clusterconsensus", "durable Redis", "RabbitMQ", "default Redis"],
        {
            text: [f"{row}.{each}" for each in ("shared", "durable", "rabbitmq", "(redis|valkey)")]
            for row, text in {
                "web.get": "get one key",
                "web.increment": "increment a rate limit",
                "web.lock": "acquire and release a lock",
                "celery.delay": "Celery: send a task",
                "celery.backlog": "Celery: tasks from a backlog",
                "celery.failover_start": "Celery: pause after the leader is killed",
            }.items()
        },
    ),
)


def _rounded(value: float) -> str:
    """Format a number with two significant digits."""
    value = float(f"{value:.2g}")
    return f"{value:,.0f}" if value >= 10 or value == 0 else f"{value:#.2g}"


def _count(value: float) -> str:
    return f"{value:,.0f}"


def _cell(figures: Mapping[str, Summary], name: str) -> str:
    found = [figure for each, figure in figures.items() if re.fullmatch(name, each)]
    if not found:
        return ""
    runs = [max(values) for values in zip(*(each.runs for each in found), strict=False)]
    unit = found[0].unit
    show = _count if unit in COUNTS else _rounded
    text = show(statistics.median(runs)) + (
        "" if unit in COUNTS else SUFFIXES.get(unit, f" {unit}")
    )
    least, most = show(min(runs)), show(max(runs))
    if least != most:
        text += f" ({least}\N{EN DASH}{most})"
    return text


def _line(cells: Iterable[str]) -> str:
    return "|" + "".join(f" {cell} |" if cell else " |" for cell in cells) + "\n"


def tables(reports: Iterable[Report]) -> str:
    """Return the tables and rows for which the reports have figures. A later report prevails."""
    figures = {
        (SIMULATED if report.simulated_sync_delay_ms else "") + figure.name: figure
        for report in reports
        for figure in report.figures
    }
    text = ""
    for table in TABLES:
        lines = []
        for label, names in table.rows.items():
            cells = [_cell(figures, name) for name in names]
            if any(cells):
                lines.append(_line([label, *cells]))
        if lines:
            rule = "|---" * (1 + len(table.headings)) + "|\n"
            text += "".join([f"\n## {table.title}\n\n", _line(["", *table.headings]), rule, *lines])
    return text


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.support.manual", description=__doc__)
    parser.add_argument("reports", nargs="+", type=Path, help="the JSON output of the benchmark")
    paths = parser.parse_args().reports
    print(tables(msgspec.json.decode(path.read_bytes(), type=Report) for path in paths), end="")


if __name__ == "__main__":
    main()
