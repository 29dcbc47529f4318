"""Typed entries, the details of dead letters, and the age of the oldest ready entry."""

import asyncio
import contextlib
import random
from dataclasses import dataclass
from datetime import timedelta

import pytest

from clusterconsensus.state import Context
from clusterconsensus.store import LeaseLostError, StoreState, WaitTimeoutError
from clusterconsensus.store.member.inspector import Inspector
from clusterconsensus.store.model.atomic_operations import Append, Claim
from clusterconsensus.store.model.layout import parse_failure
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES
from clusterconsensus.store.model.operations import KeyValue
from tests.store.virtual import EPOCH, hold, in_virtual_time, inspector, started, stop


@dataclass
class Mail:
    to: str

    def __post_init__(self):
        if self.to == "nobody":
            raise LookupError(self.to)


async def fail(queue, error=None):
    with contextlib.suppress(Exception):
        async with queue.take():
            raise error or ValueError


@in_virtual_time
async def test_undecodable_entries_become_dead_letters_with_their_last_try(cluster, caplog):
    store = cluster.process()
    bad = [b"\xff", b'"\xff"', b"{}", b'{"to": "nobody"}', b"[" * 100_000]
    ids = [await store.queue("x").put(value) for value in bad]
    queue = store.queue("x", Mail, max_tries=1)
    good = await queue.put(Mail("ada"), delay=timedelta(milliseconds=-1))
    async with queue.take(timeout=0) as entry:
        assert (entry.id, entry.value) == (good, Mail("ada"))
    letters = await queue.dead_letters()
    assert [(each.id, each.value) for each in letters] == list(zip(ids, bad, strict=True))
    assert all(each.error.startswith("failed to decode the entry: ") for each in letters)
    assert all(id in caplog.text for id in ids)


@pytest.mark.parametrize("form", ["take", "run"])
@in_virtual_time
async def test_entry_that_an_old_consumer_cannot_decode_waits_for_a_new_one(cluster, form, caplog):
    old, new = cluster.process().queue("x", int), cluster.process().queue("x", str)
    id = await new.put("text")
    consumer = await started(hold(old.take()) if form == "take" else old.run(print))
    await asyncio.sleep(10)
    await stop(consumer)
    async with new.take() as entry:
        assert (entry.value, entry.tries, entry.is_last_try) == ("text", 4, False)
    assert f"try 3 of entry {id} of queue 'x' failed: failed to decode" in caplog.text


@pytest.mark.slow
@in_virtual_time
async def test_take_times_out_among_undecodable_entries(cluster):
    store = cluster.process()
    for _ in range(500):
        await cluster.apply(Append(b"x", b"text"))
    with pytest.raises(WaitTimeoutError):
        await hold(store.queue("x", int).take(timeout=0.5))
    assert await store.queue("x").size()


@in_virtual_time
async def test_invalid_arguments_change_nothing(cluster):
    queue = cluster.process().queue("x", Mail)
    for call, message in [
        (lambda: queue.put("text"), "could not decode"),
        (lambda: queue.put(Mail("a"), delay=float("nan")), "finite"),
        (lambda: queue.dead_letters(limit=1001), "from 1 to 1000"),
        (lambda: queue.discard(7), "must be a str"),
    ]:
        with pytest.raises((TypeError, ValueError), match=message):
            await call()
    assert not cluster.changes


class UnprintableError(Exception):
    def __str__(self):
        raise RuntimeError


@in_virtual_time
async def test_dead_letter_keeps_a_bounded_error_that_logs_escape(cluster, caplog):
    store = cluster.process()
    queue = store.queue("x", max_tries=2)
    for error in (ValueError("\x1b[2J\n\ud800" + "\0" * 10**6), UnprintableError()):
        await queue.put("bad")
        await fail(queue, KeyError("first"))
        await fail(queue, error)
    long, unprintable = await queue.dead_letters()
    assert long.error.startswith("ValueError: \x1b[2J\n\\ud800")
    assert (len(long.error), long.tries, long.host) == (1000, 2, store.internals.owner_name)
    assert abs(long.time.timestamp() - EPOCH - store.now()) < 1
    assert unprintable.error.startswith("UnprintableError")
    assert all(each.getMessage().isprintable() for each in caplog.records)


@in_virtual_time
async def test_dead_letter_names_the_consumer_that_died(cluster, caplog):
    dying, other = cluster.process(), cluster.process()
    queue = dying.queue("x", ttl=2, max_tries=2)
    id = await queue.put("poison")
    await fail(queue)
    claim = queue.take()
    async with claim:
        claim.abandon()
    deaths = 3  # it runs alone after two
    for number in range(deaths):
        dying.internals.owner, dying.is_partitioned = f"dying:{number + 1}", False
        with pytest.raises(LeaseLostError):  # noqa: PT012  # the end of the block raises
            async with claim as entry:
                dying.is_partitioned = True
                await asyncio.sleep(10)
    with pytest.raises(WaitTimeoutError):
        await hold(other.queue("x", max_tries=2).take(timeout=5))
    [letter] = await other.queue("x").dead_letters()
    assert (letter.id, letter.host) == (id, f"dying:{deaths}")
    assert letter.tries == entry.tries == 1 + deaths
    assert letter.error == "the consumer died or lost its lease"
    assert f"entry {id} of queue 'x' is a dead letter: {letter.error}" in caplog.text


@in_virtual_time
async def test_consumer_with_more_tries_continues_the_count(cluster):
    store = cluster.process()
    await store.queue("x").put("entry")
    await fail(store.queue("x"))
    claim = store.queue("x").take()
    async with claim:
        claim.abandon()
    await cluster.apply(Claim(b"x", 2, 7, 1))
    async with store.queue("x").take() as entry:
        assert entry.tries == 3
    assert len(cluster.state.space.keys) == 0


@in_virtual_time
async def test_dead_letters_are_paged_and_removed_once(cluster):
    queue, rival = (cluster.process().queue("x", max_tries=1) for _ in range(2))
    sizes = [MAX_VALUE_BYTES // 2] * 3 + [1] * 37
    ids = [await queue.put(b"v" * size) for size in sizes]
    for _ in ids:
        await fail(queue)
    first = await queue.dead_letters(limit=25)
    rest = await queue.dead_letters(after=first[-1].id)
    assert (len(first), [each.id for each in first + rest]) == (25, ids)
    assert [await queue.discard(id) for id in ("", "100", ids[5], ids[5])] == [0, 0, 1, 0]
    revived, discarded = await asyncio.gather(queue.revive(), rival.discard())
    assert revived + discarded == 39
    assert len(cluster.state.space.keys) == revived == await queue.size()


def test_mutated_failure_records_are_parsed_or_ignored():
    rng, valid = random.Random(1), b'{"tries":3,"error":"a\\u00e9","host":"h","time":1.5e9}'
    parsed = 0
    for _ in range(3000):
        data, at = bytearray(valid), rng.randrange(len(valid))
        data[at : at + rng.randrange(3)] = rng.choice([rng.randbytes(2), b"9" * 30, b"[" * 5000])
        if failure := parse_failure(KeyValue(b"k", bytes(data))):
            parsed += 1
            assert failure.time <= 2e11
            assert failure.error.encode() is not None
    assert parsed


@in_virtual_time
async def test_age_counts_from_when_an_entry_became_ready(cluster):
    async def age_after(seconds):
        await member.page("queues")
        await asyncio.sleep(seconds)
        [row] = (await member.page("queues")).rows
        return None if row.oldest_ready_seconds is None else round(row.oldest_ready_seconds)

    queue, member = cluster.process().queue("x", max_tries=2, backoff=30), inspector(cluster)
    await queue.put("delayed", delay=100)
    assert [await age_after(50), await age_after(60)] == [None, 10]
    await fail(queue)
    assert [await age_after(20), await age_after(15)] == [None, 5]
    await fail(queue)
    assert await age_after(100) is None
    await queue.revive()
    assert await age_after(7) == 7
    taken = await started(hold(queue.take()))
    await queue.put("slow", priority=900)
    await asyncio.sleep(20)
    await queue.put("urgent", priority=0)
    member = inspector(cluster)  # as after a restart
    assert await age_after(1) == 21
    await stop(taken)


@pytest.mark.slow
def test_age_is_found_after_many_delayed_entries_in_few_steps():
    state = StoreState()
    for step in range(1, 3001):
        delay = 0 if step > 2000 else 10**6
        state.apply(Append(b"x", b"", 100, delay), Context(step, 0, EPOCH + step, 1))
    [row], is_cut = Inspector(state, lambda id: 1.0, lambda: EPOCH + 3001).first_queues(5)
    assert (row.ready, row.oldest_ready_seconds, is_cut) == (1000, 1000, False)


@in_virtual_time
async def test_full_store_keeps_only_the_start_of_an_error(cluster):
    queue = cluster.process().queue("x", max_tries=1)
    await queue.put("a")
    await queue.put("b")
    for _ in range(2):
        with pytest.raises(ValueError, match="eee"):
            async with queue.take():
                raise ValueError("e" * 2000)
        cluster.state.quota_bytes = 1
    assert [len(letter.error) for letter in await queue.dead_letters()] == [1000, 100]


@pytest.mark.slow
@in_virtual_time
async def test_ages_take_no_queue_out_of_the_metrics(cluster):
    for number in range(40 * 70):
        await cluster.apply(Append(b"%d" % (number % 40), b"", delay=1))
    rows, is_cut = Inspector(cluster.state, lambda id: 1.0, lambda: EPOCH + 11).first_queues(40)
    assert ([round(row.oldest_ready_seconds) for row in rows], is_cut) == ([10] * 40, False)
