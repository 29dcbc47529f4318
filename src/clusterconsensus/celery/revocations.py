"""Makes revocations outlast the workers, which keep them only in memory.

A delayed task has a *ticket*: a key that is written and removed with its queue entry. Revoking the
task deletes the ticket, which holds for any delay. For other tasks, a record of the revocation
lasts as long as a worker would remember it, and workers read these records when they connect.
"""

from __future__ import annotations

import json
from functools import partial
from urllib.parse import quote, unquote
from uuid import uuid4

from celery.worker import state
from kombu.serialization import loads
from kombu.utils.functional import maybe_list

from clusterconsensus.celery.messages import Payload
from clusterconsensus.celery.outages import request
from clusterconsensus.celery.stores import get_store
from clusterconsensus.store import BaseStore, Delete, Range
from clusterconsensus.store.model.layout import QueueKeys, end_of_directory
from clusterconsensus.store.model.limits import MAX_OPERATIONS

TICKETS = "celery/delayed/"
RECORDS = "celery/revoked/"


def _tickets_of(task_id: object) -> str:
    return f"{TICKETS}{quote(str(task_id), safe='')}/"


def new_ticket(task_id: object, queue: str) -> str:
    """Return the key of a ticket, whose value must be the entry's id. Each retry has its own."""
    return f"{_tickets_of(task_id)}{uuid4().hex}/{quote(queue)}"


def record_revocation(payload: Payload) -> None:
    """Store the effect of a control command, if it revokes tasks."""
    store, kind = get_store(), payload["content-type"]
    match loads(payload["body"], kind, payload["content-encoding"], accept=[kind]):
        case {"method": "revoke" | "terminate", "arguments": {"task_id": given}}:
            ids = [str(id) for id in maybe_list(given) or ()]
            prefixes = [_tickets_of(id).encode() for id in ids]
            deletes = [Delete(prefix, end_of_directory(prefix)) for prefix in prefixes]
            for start in range(0, len(deletes), MAX_OPERATIONS):
                request(partial(store.transaction, [], deletes[start : start + MAX_OPERATIONS]))
            ttl = max(1, round(state.REVOKE_EXPIRES))
            request(partial(store.put, RECORDS + uuid4().hex, json.dumps(ids), ttl=ttl))


async def recent_revocations(store: BaseStore) -> list[str]:
    """Return the ids of the tasks that a running worker would remember as revoked."""
    return [id for kv in (await store.range(RECORDS)).kvs for id in json.loads(kv.value)]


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
