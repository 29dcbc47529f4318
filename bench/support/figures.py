"""Collects the measurements of each round, and computes ratios and summaries."""

import ctypes
import os
import statistics
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from bench.support.processes import Child
from bench.support.workload import Load

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class Summary(msgspec.Struct, kw_only=True):
    """The statistics of one figure. ``runs`` holds its values in chronological order."""

    name: str
    unit: str
    min: float
    median: float
    max: float
    runs: list[float]


class Figures:
    """The named measurements of a run, usually with one value per round."""

    def __init__(self) -> None:
        self.round = 0
        self.failures: list[str] = []
        self._units: dict[str, str] = {}
        self._runs: dict[str, list[tuple[int, float]]] = {}

    def add(self, name: str, value: float, unit: str) -> None:
        """Record a value for the current round. A unit's qualifier, as in "s or more", stays."""
        self._units[name] = max(unit, self._units.get(name, ""), key=len)
        self._runs.setdefault(name, []).append((self.round, value))

    def add_load(self, name: str, load: Load) -> None:
        """Record the throughput, latency and failures of a closed-loop run."""
        self.add(f"{name}.per_second", load.per_second, "1/s")
        self.add(f"{name}.median", load.median_ms, "ms")
        self.add(f"{name}.p99", load.p99_ms, "ms")
        if load.failures:
            self.fail(name, f"{load.failures} operations failed, the first with {load.first_error}")

    def fail(self, stage: str, reason: str) -> None:
        """Record a failed stage, which makes the benchmark exit with an error."""
        if (failure := f"{stage}: {reason}") not in self.failures:
            self.failures.append(failure)

    def ratio(self, name: str, above: Sequence[str], below: Sequence[str]) -> None:
        """Record sum(``above``) / sum(``below``) for each new round with all these figures."""
        columns = [dict(self._runs.get(part, [])) for part in (*above, *below)]
        recorded = dict(self._runs.get(name, []))
        for number in columns[0]:
            if number not in recorded and all(column.get(number) for column in columns):
                values = [column[number] for column in columns]
                quotient = sum(values[: len(above)]) / sum(values[len(above) :])
                self._units[name] = "x"
                self._runs.setdefault(name, []).append((number, quotient))

    def summaries(self) -> list[Summary]:
        """Return the statistics of every figure, in the order of first measurement."""
        summaries = []
        for name, runs in self._runs.items():
            values = [value for _, value in runs]
            summaries.append(
                Summary(
                    name=name,
                    unit=self._units[name],
                    min=min(values),
                    median=statistics.median(values),
                    max=max(values),
                    runs=values,
                )
            )
        return summaries


def readable(value: float) -> str:
    """Format a number with at least three significant digits."""
    if abs(value) >= 1000:
        return f"{value:,.0f}"
    return f"{value:.3g}" if abs(value) < 100 else f"{value:.0f}"


def comparison_cell(summaries: Mapping[str, Summary], name: str, baseline: str) -> str:
    """Format a figure and its ratio to ``baseline``, each with its range over the rounds.

    The ratio is the quotient of the medians, so it agrees with the values that the table shows.
    """

    def spread(summary: Summary) -> str:
        return f" ({readable(summary.min)}-{readable(summary.max)})" if summary.runs[1:] else ""

    if (figure := summaries.get(name)) is None:
        return ""
    unit = "/s" if figure.unit == "1/s" else f" {figure.unit}"
    value, ratio = readable(figure.median) + unit + spread(figure), summaries.get(f"ratio.{name}")
    if ratio is None or not summaries[baseline].median:
        return value
    quotient = readable(figure.median / summaries[baseline].median)
    return f"[bold]{quotient}[/bold]{spread(ratio)}\n{value}"


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a process."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, f"failed to read the CPU time of process {pid}")
    return time.clock_gettime(clock.value)


def proc_field(pid: int, file: str, name: str) -> int:
    """Return a number from a file of ``name: value`` lines in a process's folder of ``/proc``."""
    lines = map(str.split, Path(f"/proc/{pid}/{file}").read_text().splitlines())
    return next(int(words[1]) for words in lines if words[0] == f"{name}:")


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * PAGE_BYTES


def add_idle_cpu(
    figures: Figures, system: str, children: list[Child], places: list[str], seconds: float
) -> None:
    """Measure and record the CPU usage of idle processes."""
    time.sleep(0.5)  # let the previous load finish
    before = [cpu_seconds(child.pid) for child in children]
    begin = time.monotonic()
    time.sleep(seconds)
    elapsed = time.monotonic() - begin
    for child, place, used in zip(children, places, before, strict=True):
        share = (cpu_seconds(child.pid) - used) / elapsed
        figures.add(f"{system}.idle_cpu.{place}", share * 100, "% of a core")
