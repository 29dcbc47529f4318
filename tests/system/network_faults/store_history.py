"""The checks of the store soak, on the records of all its client processes."""

from collections import defaultdict
from itertools import pairwise
from typing import NamedTuple

TTL_SECONDS = 10
HARMLESS_SECONDS = 0.4 * TTL_SECONDS
"""A shorter outage must not cost a lease. The rest of the guarantee is left for the failover."""


class Record(NamedTuple):
    process: str
    """The host's letter and a number for each start."""
    kind: str
    at: float
    value: int | str = 0
    token: int = 0


class Outage(NamedTuple):
    """A period in which the clients on some hosts could not be served."""

    hosts: str
    start: float
    end: float


def check(records, outages):
    """Raise ``AssertionError`` if the records violate a guarantee."""
    by_kind = defaultdict(list)
    for record in sorted(records, key=lambda record: record.at):
        by_kind[record.kind].append(record)
    check_lock(by_kind["held"])
    check_losses(by_kind["lost"], outages)
    check_counter(by_kind)
    check_queue(by_kind)
    check_watches(by_kind["watched"])


def check_lock(held):
    for earlier, later in pairwise(held):
        is_same = (earlier.process, earlier.token) == (later.process, later.token)
        assert is_same or earlier.token < later.token, f"T1: {later} after {earlier}"


def check_losses(losses, outages):
    for loss in losses:
        seconds = sum(
            max(0, min(outage.end, loss.at) - max(outage.start, loss.at - TTL_SECONDS))
            for outage in outages
            if loss.process[0] in outage.hosts
        )
        assert seconds >= HARMLESS_SECONDS, f"T6: {loss} after an outage of {seconds:.1f} s"


def check_counter(by_kind):
    sums = [record.value for record in by_kind["added"]]
    assert len(set(sums)) == len(sums), "T3: two additions returned the same sum"
    most = len(by_kind["adding"]) - len(by_kind["not added"])
    total = max(record.value for record in by_kind["total"])
    assert max(sums) <= total <= most, f"T3: the counter is {total}, not {max(sums)} to {most}"


def check_queue(by_kind):
    last_token = defaultdict(int)
    for record in by_kind["processed"]:
        last_token[record.value] = max(last_token[record.value], record.token)
    for record in by_kind["put"]:
        assert record.value in last_token, f"T4: {record} was never processed"
    for record in by_kind["done"]:
        assert record.token == last_token[record.value], f"T4: {record} was delivered again"


def check_watches(watched):
    previous = {}
    for record in watched:
        before = previous.get(record.process, record.value - 1)
        assert record.value == before + 1, f"T5: {record} followed {before}"
        previous[record.process] = record.value
