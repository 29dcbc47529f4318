"""The measurements of the comparison. Each one also checks the results that it gets."""

from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from itertools import pairwise, product
from pathlib import Path
from statistics import median
from time import monotonic

from bench.compare.store.deployments import deploy
from bench.compare.store.table import RATES
from bench.support.figures import Figures
from bench.support.processes import BenchError, Child, Command, environment
from bench.support.workload import Load
from tests.harness.commands import run_process

SETUP_SECONDS = 0.5
"""The time that watchers, waiters and consumers get to register."""
WATCH_INTERVAL_SECONDS = 0.137
"""Longer than a heartbeat and not a multiple of it, so the writes sample all of its phases."""
QUEUE_INTERVAL_SECONDS = 0.023
CONTENDERS_PER_PROCESS = 10
TURNS, BRIEF_TURNS = 7, 3
"""How often each variant is measured for one figure. Rows with long turns get half as many."""

type Measurement = Callable[[str], float]
"""Measures the variant with this name once."""


def measure(
    figures: Figures, directory: Path, variants: Sequence[str], seconds: float, *, brief: bool
) -> None:
    """Measure the ``store.*`` figures for one round.

    The speed of a shared machine changes within seconds. All clusters therefore run at once, and
    take short turns under load.
    """
    with ExitStack() as stack:
        running = {each: stack.enter_context(deploy(each, directory / each)) for each in variants}
        apps = {variant: deployment.by_role() for variant, deployment in running.items()}
        commands = {name: each.get_command for name, each in running.items() if each.get_command}
        _compare(figures, apps, commands, seconds, BRIEF_TURNS if brief else TURNS)
        for variant, deployment in running.items():
            if deployment.by_role()[0] is not apps[variant][0]:
                raise BenchError(f"the leader of {variant!r} changed during the measurements")


def _compare(
    figures: Figures,
    apps: dict[str, list[Child]],
    commands: dict[str, list[str]],
    seconds: float,
    turns: int,
) -> None:
    """Measure every row. ``apps`` has the processes of each variant, the leader's first."""

    def alternate(variants: Collection[str], turns: int = turns, **rows: Measurement) -> None:
        values = defaultdict(list)
        for _, variant, row in product(range(turns), variants, rows):
            values[row, variant].append(rows[row](variant))
        for (row, variant), found in values.items():
            figures.add(f"store.{row}.{variant}", median(found), "1/s" if row in RATES else "ms")

    def load(child: Child, name: str, outstanding: int = 1) -> Load:
        result = child.call(
            Command(name, seconds / 5, outstanding, count=100, path="backlog"), Load
        )
        if result.first_error:
            raise BenchError(f"{name} failed: {result.first_error}")
        return result

    def at_follower(name: str) -> Measurement:
        return lambda variant: load(apps[variant][1], name).median_ms

    def delivery(consumers: int) -> Measurement:
        return lambda variant: _delivery_ms(apps[variant], consumers, seconds)

    with_queues = [variant for variant in apps if variant in ("client", "embedded")]
    alternate(apps, turns // 2, watch=lambda variant: _watch_ms(*apps[variant][:2], seconds))
    alternate(apps, put=lambda variant: load(apps[variant][0], "put").median_ms)
    alternate(apps, lock=at_follower("lock"))
    alternate(apps, lock_line=lambda variant: _line_rate(apps[variant]))
    alternate(apps, turns // 2, lock_30=lambda variant: _contended_rate(apps[variant], seconds / 2))
    alternate(with_queues, put_follower=at_follower("put"), take=at_follower("take"))
    alternate(with_queues, 1, delivery_1=delivery(1), delivery_100=delivery(100))
    alternate(commands, cli=lambda variant: _command_ms(commands[variant]))
    for leader, *_ in apps.values():
        leader.do(Command("fill"))
    alternate(apps, range=at_follower("scan"))
    alternate(apps, put_64=lambda variant: load(apps[variant][0], "put", 64).per_second)


def _watch_ms(writer: Child, watcher: Child, seconds: float) -> float:
    count = max(5, int(seconds / WATCH_INTERVAL_SECONDS))
    watcher.send(Command("observe", count=count))
    writer.do(
        Command("publish", WATCH_INTERVAL_SECONDS, count=count, at=monotonic() + SETUP_SECONDS)
    )
    return median(watcher.receive(list[float])) * 1e3


def _holds(everyone: list[Child], name: str, at: float) -> list[tuple[float, float]]:
    """Run a lock command in all processes, and return the holds in order."""
    for index, child in enumerate(everyone):
        child.send(Command(name, outstanding=CONTENDERS_PER_PROCESS, count=index, at=at))
    holds = sorted(hold for child in everyone for hold in child.receive(list[tuple[float, float]]))
    if any(acquired < released for (_, released), (acquired, _) in pairwise(holds)):
        raise BenchError("the lock had two holders at the same time")
    return holds


def _line_rate(everyone: list[Child]) -> float:
    """Return the handovers per second along a queue of waiters."""
    holds = _holds(everyone, "wait_in_line", monotonic() + SETUP_SECONDS)
    return (len(holds) - 1) / (holds[-1][0] - holds[0][1])


def _contended_rate(everyone: list[Child], seconds: float) -> float:
    start = monotonic() + SETUP_SECONDS
    holds = _holds(everyone, "contend", start + seconds)
    return sum(0 <= acquired - start < seconds for acquired, _ in holds) / seconds


def _delivery_ms(everyone: list[Child], consumers: int, seconds: float) -> float:
    """Return the time from put to acknowledgement, with idle consumers at the followers."""
    producer, *followers = everyone
    name, count = f"idle-{consumers}", int(seconds / QUEUE_INTERVAL_SECONDS)
    start = monotonic() + SETUP_SECONDS
    end = start + seconds + SETUP_SECONDS
    for child, share in zip(followers, (consumers - consumers // 2, consumers // 2), strict=True):
        child.send(Command("consume", outstanding=share, path=name, at=end))
    producer.do(Command("produce", QUEUE_INTERVAL_SECONDS, count=count, path=name, at=start))
    delays = [delay for child in followers for delay in child.receive(list[float])]
    if not 0 < len(delays) <= count:
        raise BenchError(f"{count} queue entries were put, but {len(delays)} were completed")
    # On an overloaded machine some entries are still queued. They count as the slowest.
    return median(delays + [end - start] * (count - len(delays))) * 1e3


def _command_ms(command: list[str]) -> float:
    began = monotonic()
    run = run_process([*command, "ready"], env=environment(), capture_output=True)
    if run.stdout.strip() != b"yes":
        raise BenchError(f"{' '.join(command)} failed: {run.stderr.decode()}")
    return (monotonic() - began) * 1e3
