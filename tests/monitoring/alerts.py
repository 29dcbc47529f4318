"""Evaluate the rules of ``docs/alerts.yml`` against metrics scraped from real members.

Only the PromQL that the rules need is supported: ``or``, and a threshold on a current value or on
its per-cluster maximum or sum. Rules over a time range (``rate``, ``increase``) are skipped.
"""

import operator
import re
from collections.abc import Iterable
from typing import NamedTuple

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from clusterconsensus.monitoring.job_health import JobHealth
from clusterconsensus.monitoring.prometheus import ParticipantCollector
from tests.harness.processes import ROOT

FILE = ROOT / "docs" / "alerts.yml"
RULE = re.compile(r"- alert: (\w+)\n +expr: (.+)\n(?: +for: (\d+)([sm])\n)?")
COMPARISON = re.compile(r"(?:(max|sum) by \(cluster\) \((\w+)\)|(\w+)) (==|>|<) (-?\d+)")
COMPARE = {"==": operator.eq, ">": operator.gt, "<": operator.lt}
OVER = {"max": max, "sum": sum}


class Rule(NamedTuple):
    """One alert: what must be true for how long."""

    name: str
    expression: str
    seconds: float

    def about(self, samples: Iterable[Sample]) -> set[str]:
        """Return the followers, members or clusters for which the condition holds."""
        found: set[str] = set()
        for part in self.expression.split(" or "):
            matched = COMPARISON.fullmatch(part)
            assert matched, f"this is not known here: {part}"
            over, of_clusters, of_members, compared, limit = matched.groups()
            values: dict[str, list[float]] = {}
            for sample in samples:
                if sample.name == (of_clusters or of_members):
                    labels = {"follower": "", **sample.labels}
                    who = labels["cluster" if over else "follower"] or labels["member"]
                    values.setdefault(who, []).append(sample.value)
            found |= {
                who
                for who, held in values.items()
                for value in ([OVER[over](held)] if over else held)
                if COMPARE[compared](value, float(limit))
            }
        return found


def rules() -> list[Rule]:
    """Return all rules that use only current values."""
    return [
        Rule(name, expression, float(number or 0) * (60 if unit == "m" else 1))
        for name, expression, number, unit in RULE.findall(FILE.read_text("utf-8"))
        if "[" not in expression
    ]


class Alerts:
    """A model of Prometheus alerting, fed with scrapes by the test."""

    def __init__(self) -> None:
        self.pending: dict[tuple[str, str], float] = {}
        """The active conditions, with their subjects and start times."""
        self.sent: set[tuple[str, str]] = set()
        """The alerts that have fired."""

    def take(self, now: float, scrapes: Iterable[str]) -> None:
        """Evaluate one scrape of all members' ``/metrics``."""
        samples = [
            sample
            for scrape in scrapes
            for family in text_string_to_metric_families(scrape)
            for sample in family.samples
        ]
        before, self.pending = self.pending, {}
        for rule in rules():
            for who in rule.about(samples):
                since = self.pending[rule.name, who] = before.get((rule.name, who), now)
                if now - since >= rule.seconds:
                    self.sent.add((rule.name, who))


async def problems(store, queue_names=True):
    """Return the alerts that fire if nothing changes, and the texts of the findings."""
    registry, alerts, member = CollectorRegistry(), Alerts(), store.participant
    registry.register(ParticipantCollector(member, queue_names=queue_names))
    for time in (0.0, 300.0):
        alerts.take(time, [generate_latest(registry).decode()])
    found = await JobHealth(member).findings(member.status())
    return sorted(name for name, _ in alerts.sent), [each.text for each in found]
