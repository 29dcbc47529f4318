"""Estimates how much of a store the results of tasks take, to explain why it is full."""

from collections.abc import Iterator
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
MAX_QUEUES = 1000


def result_bytes(keys: SortedMap[KeyValue]) -> int:
    """Return the approximate quota that finished tasks use, of ``Jobs`` and Django's backends."""
    owners = (owner for prefix in TASK_KEYS for owner in _directories(keys, prefix, depth=1))
    return sum(_result_bytes_of(keys, owner) for owner in islice(owners, MAX_OWNERS))


def _result_bytes_of(keys: SortedMap[KeyValue], backend_prefix: bytes) -> int:
    """Estimate the quota that the finished tasks of one task backend use.

    Each task has a record at ``<backend_prefix>results/<id>``. Ids are random, so the first records
    are a fair sample, whose size is scaled up to the number of all records.
    """
    start = backend_prefix + b"results/"
    end = end_of_directory(start)
    sample = {kv.key.removeprefix(start): kv for kv in islice(keys.values(start, end), SAMPLE)}
    if not sample:
        return 0
    # Unfinished tasks have a record below ``results/`` too, which must not count. Only the ids in
    # the sample matter, and there are at most ``SAMPLE`` of those.
    unfinished = set(islice(_unfinished_ids(keys, backend_prefix, last_id=max(sample)), SAMPLE))
    sample_bytes = sum(quota_bytes(kv) for id, kv in sample.items() if id not in unfinished)
    return sample_bytes * keys.count(start, end) // len(sample)


def _unfinished_ids(keys: SortedMap[KeyValue], owner: bytes, last_id: bytes) -> Iterator[bytes]:
    """Yield the ids of unfinished tasks up to ``last_id``, without decoding their records."""
    pointers = owner + b"unfinished/"
    for queue in islice(_directories(keys, pointers, depth=3), MAX_QUEUES):
        for pointer in keys.values(queue, queue + last_id + b"\0"):
            yield pointer.key.removeprefix(queue)


def _directories(keys: SortedMap[KeyValue], prefix: bytes, depth: int) -> Iterator[bytes]:
    """Yield each distinct start, of ``depth`` path segments, of the keys that have a prefix."""
    start = prefix
    while kv := next(keys.values(start, prefix_end(prefix)), None):
        directory = b"/".join(kv.key.split(b"/")[:depth]) + b"/"
        yield directory
        start = end_of_directory(directory)
