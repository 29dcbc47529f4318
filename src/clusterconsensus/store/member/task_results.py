"""Estimates how much of a store the results of tasks take, to explain why it is full."""

from __future__ import annotations

from itertools import islice

from clusterconsensus.store.model.keys import prefix_end
from clusterconsensus.store.model.layout import end_of_directory
from clusterconsensus.store.model.operations import KeyValue
from clusterconsensus.store.model.tickets import TASK_KEYS
from clusterconsensus.store.replicated.cache_index import quota_bytes
from clusterconsensus.store.replicated.sorted_map import SortedMap

SAMPLE = 200
"""Ids are random, so the first records are a fair sample."""

MAX_OWNERS = 20


def result_bytes(keys: SortedMap[KeyValue]) -> int:
    """Return the approximate quota that finished tasks use, of ``Jobs`` and Django's backends."""
    owners, total = list[bytes](), 0
    for prefix in TASK_KEYS:
        start, end = prefix, prefix_end(prefix)
        while len(owners) < MAX_OWNERS and (kv := next(keys.values(start, end), None)):
            owners.append(kv.key.partition(b"/")[0] + b"/")
            start = end_of_directory(owners[-1])
    for owner in owners:
        bounds = owner + b"results/", end_of_directory(owner + b"results/")
        if sample := list(islice(keys.values(*bounds), SAMPLE)):
            finished = (kv for kv in sample if not kv.value.endswith(b" "))  # others are padded
            total += sum(map(quota_bytes, finished)) * keys.count(*bounds) // len(sample)
    return total
