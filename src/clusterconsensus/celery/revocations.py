"""Makes revocations outlast the workers, which keep them only in memory.

A delayed task has a *ticket*: a key that is written and removed with its queue entry. Revoking the
task deletes the ticket, which holds for any delay. For other tasks, a record of the revocation
lasts as long as a worker would remember it, and workers read these records when they connect.
"""

from urllib.parse import quote, unquote

from celery.worker import state
from kombu.utils.functional import maybe_list

from clusterconsensus.store import BaseStore, Delete, Put, Range
from clusterconsensus.store.model.layout import QueueKeys, end_of_directory
from clusterconsensus.store.model.limits import MAX_OPERATIONS
from clusterconsensus.store.model.operations import GrantLease

TICKETS = "celery/delayed/"
RECORDS = "celery/revoked/"


def _tickets_of(task_id: object) -> str:
    return f"{TICKETS}{quote(str(task_id), safe='')}/"


def new_ticket(task_id: object, queue: str) -> str:
    """Return the key of a ticket, whose value must be the entry's id. Each retry has its own."""
    return f"{_tickets_of(task_id)}{BaseStore.chance.getrandbits(64):x}/{quote(queue)}"


async def record_revocation(store: BaseStore, command: object) -> None:
    """Store the effect of a control command, if it revokes tasks."""
    match command:
        case {"method": "revoke" | "terminate", "arguments": {"task_id": ids}}:
            lease = store.chance.getrandbits(63) or 1
            await store.change(GrantLease(lease, max(1, round(state.REVOKE_EXPIRES))))
            writes: list[Put | Delete] = []
            for id in set(maybe_list(ids) or ()):
                prefix = _tickets_of(id).encode()
                writes.append(Put(f"{RECORDS}{id}".encode(), b"", lease))
                writes.append(Delete(prefix, end_of_directory(prefix)))
            for start in range(0, len(writes), MAX_OPERATIONS):
                await store.transaction([], writes[start : start + MAX_OPERATIONS])


async def apply_earlier_revocation(store: BaseStore, task_id: object) -> None:
    """Delete the ticket of a retry or a chain's next step that was revoked before it was sent."""
    if await store.entry(f"{RECORDS}{task_id}"):
        await store.delete_range(_tickets_of(task_id))


async def recent_revocations(store: BaseStore) -> list[str]:
    """Return the ids of the tasks that a running worker would remember as revoked."""
    found = await store.range(RECORDS, limit=state.REVOKES_MAX)
    return [kv.key.decode().removeprefix(RECORDS) for kv in found.kvs]


async def remove_unused_tickets(store: BaseStore) -> None:
    """Delete the tickets whose entries have been purged."""
    after = None
    while page := (await store.range(TICKETS, after=after, limit=MAX_OPERATIONS)).kvs:
        entries = []
        for ticket in page:
            queue = unquote(ticket.key.rpartition(b"/")[2]).encode()
            entries.append(Range(QueueKeys(queue).entries + ticket.value, keys_only=True))
        pairs = zip(page, await store.ask_all(entries), strict=True)
        if deletes := [Delete(ticket.key) for ticket, entry in pairs if not entry.kvs]:
            await store.transaction([], deletes)
        after = page[-1].key
