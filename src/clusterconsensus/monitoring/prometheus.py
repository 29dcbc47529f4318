"""The metrics of participants for a Prometheus registry of your choice.

::

    from prometheus_client import REGISTRY
    from clusterconsensus.monitoring.prometheus import ParticipantCollector

    REGISTRY.register(ParticipantCollector(participant))

Nothing registers itself, and nothing is measured twice: numbers are read when somebody scrapes.
Needs ``pip install 'clusterconsensus[prometheus]'``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from clusterconsensus.errors import ParticipantClosedError, WrongLoopError
from clusterconsensus.monitoring import metrics
from clusterconsensus.participant import Participant
from clusterconsensus.runtime.monitors.histograms import Distribution
from clusterconsensus.runtime.status import Status

if TYPE_CHECKING:
    from clusterconsensus.sync import participant as blocking

LOOP_TIMEOUT_SECONDS = 5.0
"""How long a scrape from another thread waits for the participants' event loop."""

LABELS = ["cluster", "member"]

_FAMILIES: dict[metrics.Kind, Callable[..., Metric]] = {
    "counter": CounterMetricFamily,
    "gauge": GaugeMetricFamily,
    "histogram": HistogramMetricFamily,
}


class ParticipantCollector(Collector):
    """Collects what ``metrics.METRICS`` lists, with the labels ``cluster`` and ``member``.

    Must be made in the event loop in which the participants run, or anywhere for blocking ones; may
    be registered and collected in any thread. One that was not started yet is left out.

    Arguments:
        participants: All that one registry is to tell of; a second collector in the same registry
            is refused by it.

    Raises:
        WrongLoopError: it is made in no event loop, and a participant runs in one.
    """

    def __init__(self, *participants: Participant[Any] | blocking.Participant[Any]) -> None:
        self._participants = participants
        self._loop: asyncio.AbstractEventLoop | None = None
        with contextlib.suppress(RuntimeError):
            self._loop = asyncio.get_running_loop()
        if self._loop is None and any(isinstance(each, Participant) for each in participants):
            raise WrongLoopError("make the collector in the event loop in which participants run")

    def describe(self) -> Iterable[Metric]:
        """The names alone, so that a registry can refuse what it has already."""
        return [_family(metric) for metric in metrics.METRICS]

    def collect(self) -> Iterable[Metric]:
        """Everything as it is now.

        Raises:
            TimeoutError: the event loop did not answer in ``LOOP_TIMEOUT_SECONDS``: it is blocked,
                or has ended.
        """
        statuses = self._statuses()
        for metric in metrics.METRICS:
            family = _family(metric)
            for status in statuses:
                _add(family, [status.cluster, status.member.id], metric.read(status))
            if family.samples:
                yield family

    def _statuses(self) -> list[Status]:
        if self._loop is None:
            return self._read()
        try:
            if asyncio.get_running_loop() is self._loop:
                return self._read()
        except RuntimeError:
            pass  # a thread without a loop, as that of prometheus_client.start_http_server
        found: Future[list[Status]] = Future()
        self._loop.call_soon_threadsafe(lambda: found.set_result(self._read()))
        return found.result(LOOP_TIMEOUT_SECONDS)

    def _read(self) -> list[Status]:
        statuses = []
        for participant in self._participants:
            try:
                statuses.append(participant.status())
            except ParticipantClosedError:
                continue
        return statuses


def _family(metric: metrics.Metric) -> Metric:
    labels = [*LABELS, metric.label] if metric.label else LABELS
    return _FAMILIES[metric.kind](metrics.PREFIX + metric.name, metric.meaning, labels=labels)


def _add(family: Any, labels: list[str], value: metrics.Value) -> None:
    if value is None:
        return
    if isinstance(value, Distribution):
        below, buckets = 0, []
        bounds = (*map(str, value.bounds), "+Inf")
        for bound, count in zip(bounds, value.counts, strict=True):
            below += count
            buckets.append((bound, below))
        family.add_metric(labels, buckets, value.total)
    elif isinstance(value, Mapping):
        for own, number in value.items():
            family.add_metric([*labels, own], number)
    else:
        family.add_metric(labels, value)
