"""Gives an entry its only try back if its consumer has lost the claim before the job started.

The store takes an expired claim for a death, which uses up the try of ``max_tries=1``. Only the
consumer itself can know that the job's function was never entered, so only it takes the try back.
With more tries, such a loss does not count anyway; see ``running.charges``.
"""

import contextlib
import logging
from collections.abc import Awaitable, Callable

from clusterconsensus.errors import ConsensusError
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.caller.background import background
from clusterconsensus.store.caller.key_store import KeyStore
from clusterconsensus.store.caller.waiting import Outage, is_transient
from clusterconsensus.store.model import layout
from clusterconsensus.store.model.errors import LeaseNotFoundError
from clusterconsensus.store.model.operations import Delete, KeyValue, Range, RevokeLease
from clusterconsensus.store.recipes.dead_letters import DeadLetters, describe_entry

logger = logging.getLogger("clusterconsensus.store")


async def take_back_try(
    store: KeyStore, queue: bytes, name: bytes, token: int, lease: Acquisition
) -> None:
    """Uncount the delivery ``token`` of the entry ``name``, even if that is a dead letter by now.

    Nothing changes if the entry has had another delivery. Idempotent.
    """
    keys = layout.QueueKeys(queue)
    label = f"queue {queue.decode(errors='replace')!r:.200}"

    async def attempt() -> bool:
        with contextlib.suppress(LeaseNotFoundError):  # no late verdict may follow
            await store.change(RevokeLease(lease.requested_id))
        records, letters = await store.ask_all([Range(keys.tries + name), Range(keys.dead + name)])
        # A lease without an ``undo`` was left to a stop or a successor, which corrects the count.
        if lease.undo is None or not records.kvs or not _counts_only(records.kvs[0], token):
            return True
        if letters.kvs:
            return await DeadLetters(store, queue, label).requeue_unstarted(letters.kvs[0])
        [record] = records.kvs
        is_unchanged = layout.written_in(record.key, record.mod_revision)
        return (await store.transaction([is_unchanged], [Delete(record.key)])).succeeded

    await repeat_take_back(store, describe_entry(label, name), attempt)


async def repeat_take_back(
    store: KeyStore, subject: str, attempt: Callable[[], Awaitable[bool]]
) -> None:
    """Call ``attempt`` until it returns True, also through outages. Log a permanent failure."""
    outage = Outage(logger, subject)
    with background():
        while True:
            try:
                if await attempt():
                    return
            except ConsensusError as error:
                if store.internals.keeper.is_closing or not is_transient(error):
                    logger.warning("%s did not start, but its try counts: %s", subject, error)
                    return
                await outage.pause_after(error)


def _counts_only(record: KeyValue, token: int) -> bool:
    """Return whether a record of tries counts the delivery ``token``, and no other."""
    details = layout.parse_deliveries(record) or layout.parse_failure(record)
    # Requeuing deletes the record, so a newer one counts another consumer's try.
    return details is not None and details.tries == 1 and record.create_revision <= token
