"""A plain queue keeps a task's keys in step when it revives, discards or clears its entry."""

import json

from clusterconsensus.store.model.operations import GrantLease
from tests.store.recorded import TIMEOUT, Requests
from tests.store.virtual import in_virtual_time

ID, ENTRY, LEASE = "ab" * 16, "100/1", 7
RECORD, KEPT, POINTER = (f"jobs-tasks/{part}/{ID}" for part in ("results", "kept", "unfinished/q"))
UNIQUE = "jobs-tasks/unique/u"
CALL = {
    "id": ID,
    "path": "module.task",
    "queue_name": "q",
    "priority": 0,
    "run_after": None,
    "args": [1],
    "kwargs": {"a": 2},
    "enqueued_at": "2026-01-01T00:00:00Z",
}
CLEARED = {"args": [], "kwargs": {}}
FAILURE = {
    "status": "FAILED",
    "finished_at": "2026-01-01T00:00:01Z",
    "dead_letter": ENTRY,
    "is_abandoned": True,
    "retries": 3,
}


def ticket(id):
    return json.dumps({"id": id, "path": "module.task"})


async def failed_task(cluster, record, **keys):
    """Start afresh with a dead letter, and with its task's keys on a lease."""
    store = cluster.process()
    await store.delete_range("")
    if not cluster.state.leases:
        await store.change(GrantLease(LEASE, 600))
    for key, value in {RECORD: json.dumps(record), KEPT: "", **keys}.items():
        await store.put(key, value, lease=LEASE)
    queue = store.queue("jobs-tasks:q")
    await store.put(queue.graves + ENTRY.encode(), ticket(ID))
    return store, queue


async def task_keys(store):
    return {
        kv.key.decode(): (json.loads(kv.value) if kv.value[:1] == b"{" else kv.value, kv.lease)
        for kv in (await store.range("jobs-tasks/")).kvs
    }


@in_virtual_time
async def test_revived_task_is_unfinished_and_takes_its_unique_key_unless_another_has_it(cluster):
    call = CALL | {"unique": "u"}
    for keys, unique in [
        ({}, (ID.encode(), 0)),
        ({UNIQUE: ID}, (ID.encode(), 0)),
        ({UNIQUE: "other"}, (b"other", LEASE)),
    ]:
        store, queue = await failed_task(cluster, call | FAILURE, **keys)
        with Requests(store).with_timeout():
            assert await queue.revive(timeout=TIMEOUT) == 1
        expected = {RECORD: (call, 0), POINTER: (ENTRY.encode(), 0), UNIQUE: unique}
        assert (await task_keys(store), await queue.status(ENTRY)) == (expected, "waiting")


@in_virtual_time
async def test_discarded_task_keeps_its_expiry_and_only_for_django_its_arguments(cluster):
    for own, changed in [({"result_ttl": 5}, CLEARED | {"is_abandoned": False}), ({}, {})]:
        for id in (ID, ID.upper(), ENTRY):
            store, queue = await failed_task(cluster, record := CALL | FAILURE | own)
            await store.put(queue.graves + b"100/2", ticket("other"))
            assert await queue.discard(id) == 1
            assert await task_keys(store) == {RECORD: (record | changed, LEASE)}
            assert await queue.discard() == 1  # a task without a record


@in_virtual_time
async def test_record_without_the_letter_is_touched_only_if_the_task_has_no_other_entry(cluster):
    for record in (CALL, 5, "corrupt"):
        for pointer, version in [(ENTRY, 2), ("100/9", 1)]:
            store, queue = await failed_task(cluster, record, **{POINTER: pointer})
            before = await task_keys(store)
            assert await queue.discard() == 1
            assert (await task_keys(store), (await store.entry(RECORD)).version) == (
                before,
                version,
            )


def before_next_transaction(store, write):
    async def overtaken(*arguments, **options):
        del store.transaction
        await write()
        return await store.transaction(*arguments, **options)

    store.transaction = overtaken


@in_virtual_time
async def test_revival_respects_a_write_between_its_read_and_its_change(cluster):
    store, queue = await failed_task(cluster, FAILURE)
    before_next_transaction(store, lambda: store.put(RECORD, json.dumps(CALL | FAILURE)))
    assert (await queue.revive(), (await task_keys(store))[RECORD]) == (1, (CALL, 0))
    store, queue = await failed_task(cluster, FAILURE)
    before_next_transaction(store, lambda: store.delete_range(queue.graves))
    assert (await queue.revive(), (await task_keys(store))[RECORD]) == (0, (FAILURE, LEASE))


@in_virtual_time
async def test_cleared_task_loses_its_arguments_unless_its_record_has_just_changed(cluster):
    store, queue = await failed_task(cluster, CALL, **{RECORD: json.dumps(CALL) + "  "})
    await queue.put(ticket(ID), delay=60)
    with Requests(store).with_timeout():
        assert await queue.clear(timeout=TIMEOUT) == 1
    record = await store.entry(RECORD)
    compact = json.dumps(CALL | CLEARED, separators=(",", ":")).encode()
    assert (record.value, record.lease) == (compact + b"  ", LEASE)
    await queue.put(ticket(ID))
    before_next_transaction(store, lambda: store.put(RECORD, "newer"))
    assert (await queue.clear(), await queue.size(), await store.get(RECORD)) == (1, 0, b"newer")
