"""Takes a lock from its holder."""

from itertools import takewhile

from clusterconsensus.calls.listings import SHOWN_PROCESSES, display
from clusterconsensus.errors import SettingsError
from clusterconsensus.store.caller.key_store import KeyStore
from clusterconsensus.store.model.layout import READER, owner_key, parse_owner
from clusterconsensus.store.model.operations import (
    Compare,
    CompareResult,
    CompareTarget,
    Delete,
    KeyValue,
    Range,
)
from clusterconsensus.store.recipes.wait_queue import read_queue

EXAMINED_CONTENDERS = 2 * SHOWN_PROCESSES
"""A semaphore's limit is sought among this many contenders, as in a listing of locks."""


async def break_lock(
    store: KeyStore, kind: str, name: bytes, token: int | None = None
) -> tuple[str, int] | None:
    """Delete the key of one holder, and return its owner and token.

    Returns None if the lock is free, no holder has ``token``, or the holder released the lock
    meanwhile. Waiters and later holders are never affected.

    Raises:
        SettingsError: there are several holders, and no token was given.
    """
    holders = await _holders(store, kind, b"%b/%b/" % (kind.encode(), name))
    if token is None and len(holders) > 1:
        raise SettingsError(
            f"{kind} '{display(name)}' has {len(holders)} holders: select one with --token"
        )
    holder = next((kv for kv in holders if token in (None, kv.create_revision)), None)
    if holder is None:
        return None
    record = parse_owner(await store.entry(owner_key(holder.lease)))
    is_same_holder = Compare(
        holder.key, CompareTarget.CREATE, CompareResult.EQUAL, holder.create_revision
    )
    if not (await store.transaction([is_same_holder], [Delete(holder.key)])).succeeded:
        return None
    # etcd's clients write no owner record.
    return display(record.owner.encode() if record else holder.value), holder.create_revision


async def _holders(store: KeyStore, kind: str, prefix: bytes) -> list[KeyValue]:
    """Return the keys of a lock's holders, which are the first keys of its wait queue.

    A read-write lock is held by the leading readers, or else by one writer. A semaphore is held by
    as many as its limit allows. Any other kind has one holder.
    """
    # A count of 0 reads the whole wait queue.
    queue, _ = await read_queue(store, prefix, 0 if kind in ("rwlock", "semaphore") else 1)
    if kind == "rwlock":
        return list(takewhile(lambda kv: kv.value == READER, queue)) or queue[:1]
    if kind == "semaphore" and queue:
        # The limit is stored only in the contenders' owner records. Some clients write no such
        # record, so try the first several contenders, and assume 1 if none has a record.
        keys = [Range(owner_key(kv.lease)) for kv in queue[:EXAMINED_CONTENDERS]]
        records = [parse_owner(kv) for found in await store.ask_all(keys) for kv in found.kvs]
        limit = next((record.limit for record in records if record), 1)
        return queue[:limit]
    return queue
