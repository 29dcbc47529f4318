"""Describes the holders and waiters of a lock, for operators."""

from itertools import batched

import msgspec

from clusterconsensus.store.caller.arguments import positive_count
from clusterconsensus.store.caller.key_store import KeyStore
from clusterconsensus.store.model.layout import READER, owner_key, parse_owner
from clusterconsensus.store.model.operations import Range, RangeResult
from clusterconsensus.store.recipes.wait_queue import read_queue

RECORDS_PER_READ = 128


class Contender(msgspec.Struct, frozen=True):
    """A holder of a lock, or a waiter.

    Arguments:
        key: Its key. Deleting the key of a holder breaks the lock.
        value: The ``value`` that it gave.
        token: Its fencing token.
        lease: The id of its lease.
        holds: Whether it holds the lock.
        owner: Its process, as ``host:pid``. Empty for clients of etcd.
        since: The Unix time at which it began to hold, or else to wait; None if unknown. For two
            seconds after a hand-over, and after a shorter wait, this is the start of the wait.
    """

    key: bytes
    value: bytes
    token: int
    lease: int
    holds: bool
    owner: str = ""
    since: float | None = None


async def describe_queue(
    store: KeyStore, prefix: bytes, max_holders: int, limit: int, timeout: float | None
) -> list[Contender]:
    """Describe the first ``limit`` holders and waiters of the lock whose keys have ``prefix``."""
    queue, _ = await read_queue(store, prefix, positive_count("limit", limit), timeout)
    # Each contender's lease has a further key, which names its process.
    owner_records: list[RangeResult] = []
    for page in batched(queue, RECORDS_PER_READ, strict=False):
        keys = [Range(owner_key(kv.lease)) for kv in page]
        owner_records += await store.ask_all(keys, timeout=timeout)
    contenders: list[Contender] = []
    # In a read-write lock, all readers before the first writer hold the lock.
    is_leading_reader = prefix.startswith(b"rwlock/")
    for kv, owner_record in zip(queue, owner_records, strict=True):
        is_leading_reader = is_leading_reader and kv.value == READER
        keys_ahead = len(contenders)
        holds = is_leading_reader or keys_ahead < max_holders
        owner, since = _owner_and_start_time(owner_record)
        contenders.append(
            Contender(kv.key, kv.value, kv.create_revision, kv.lease, holds, owner, since)
        )
    return contenders


def _owner_and_start_time(found: RangeResult) -> tuple[str, float | None]:
    """Return the owner and the start time in an owner record, if it exists."""
    record = parse_owner(found.kvs[0] if found.kvs else None)
    return (record.owner, record.since) if record else ("", None)
