"""How a client combines its watches into polls, with a scripted member in virtual time."""

import asyncio
import contextlib
import random

import pytest

from clusterconsensus import QueryError, ReadFailedError, WrongClusterError
from clusterconsensus.calls.watch import MAX_POLLED_QUERIES, digest_of
from clusterconsensus.client.polls import LANE_SECONDS, MAX_POLL_BYTES, Known, Polls
from clusterconsensus.client.watch_requests import Reply
from tests.support import virtual_time


class Member:
    """Stands for ``WatchRequests`` and the member behind them. Each result is a number."""

    def __init__(self):
        self.polls = Polls(self)
        self.values = {}
        self.id = "first"
        self.is_down = False
        self.delay = lambda: 0.001
        self.sent = []
        self.reads = []
        self.open = 0
        self.most_open = 0
        self.abandoned = 0
        self.tasks = []
        self._changed = asyncio.Event()

    def cluster_id(self):
        return self.id

    def is_one_at_a_time(self):
        return False

    def slot(self):
        return contextlib.nullcontext()

    def change(self, question, value):
        self.values[question] = value
        self._changed.set()
        self._changed = asyncio.Event()

    def _reply(self, question):
        return Reply(b"%d" % self.values.get(question, 0), self.id)

    async def read(self, question):
        self.reads.append(question)
        await asyncio.sleep(10 if self.is_down else 0.001)
        if self.is_down:
            raise ReadFailedError("no master")
        if question == "raises":
            raise QueryError("query raised")
        return self._reply(question)

    async def poll(self, queries, hold_seconds):
        def differing():
            replies = ((self._reply(question), digest) for question, digest in queries)
            return {n: new for n, (new, old) in enumerate(replies) if digest_of(new.body) != old}

        self.sent.append(queries)
        self.open += 1
        self.most_open = max(self.most_open, self.open)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(hold_seconds):
                    while not differing():
                        await self._changed.wait()
            replies = differing()
            await asyncio.sleep(self.delay())
        except asyncio.CancelledError:
            self.abandoned += 1
            raise
        finally:
            self.open -= 1
        return None if self.is_down else replies

    def follow(self, question, pause=0.0):
        """Return the list to which a new watch adds its results, up to its first error."""
        seen = [self.values.get(question, 0)]

        async def follow():
            while True:
                known = Known(question, digest_of(b"%d" % seen[-1]), "first")
                outcome = await self.polls.next_result(known)
                if isinstance(outcome, Exception):
                    return seen.append(type(outcome))
                seen.append(int(outcome.body))
                if pause:
                    await asyncio.sleep(pause)

        self.tasks.append(asyncio.create_task(follow()))
        return seen


def with_member(scenario):
    def test():
        async def main():
            member = Member()
            await scenario(member)
            for task in member.tasks:
                task.cancel()
            await asyncio.gather(*member.tasks, return_exceptions=True)
            await asyncio.sleep(6)
            assert not member.polls.tasks

        virtual_time.run(main())

    test.__name__ = scenario.__name__
    return test


@pytest.mark.essential
@with_member
async def test_arriving_watches_share_a_few_polls_and_abandon_none(member):
    for number in range(40):
        seen = member.follow(str(number))
        await asyncio.sleep(0.01)
    member.change("39", 1)
    await asyncio.sleep(0.06)
    assert seen == [0, 1]
    await asyncio.sleep(6)
    member.sent.clear()
    await asyncio.sleep(10)
    assert len(member.sent) <= 8
    assert member.most_open <= len(LANE_SECONDS)
    assert not member.abandoned


@with_member
async def test_each_of_a_few_watches_has_its_own_poll(member):
    for number in range(4):
        member.follow(str(number))
        await asyncio.sleep(0.001)
    assert list(map(len, member.sent)) == [1] * 4


@with_member
async def test_slow_consumers_abandon_no_poll(member):
    seen = [member.follow(str(number), pause=0.05) for number in range(10)]
    for number in range(30):
        await asyncio.sleep(0.2)
        member.change(str(number % 10), number // 10 + 1)
    await asyncio.sleep(0.06)
    assert seen == [[0, 1, 2, 3]] * 10
    assert not member.abandoned


@pytest.mark.slow
@with_member
async def test_polls_are_limited_in_queries_and_bytes(member):
    large = ["x" * 50_000 + str(number) for number in range(30)]
    questions = ["y" * 2 * MAX_POLL_BYTES, *large, *map(str, range(2500))]
    seen = [member.follow(question) for question in questions]
    await asyncio.sleep(12)
    for question in questions:
        member.change(question, 1)
    await asyncio.sleep(1)
    assert seen == [[0, 1]] * len(questions)
    assert member.most_open <= 20
    assert max(map(len, member.sent)) == MAX_POLLED_QUERIES
    shared = [queries for queries in member.sent if len(queries) > 1]
    assert max(sum(len(question) for question, _ in each) for each in shared) <= MAX_POLL_BYTES


@pytest.mark.slow
@with_member
async def test_no_result_goes_back_although_responses_overtake_each_other(member):
    chance = random.Random(1)
    member.delay = lambda: chance.choice([0.001, 0.03, 0.5])
    seen = []
    for value in range(1, 301):
        if value % 5 == 0:
            question = chance.choice("abc")
            seen.append((question, member.follow(question, pause=chance.choice([0, 0.01, 0.3]))))
        if value % 20 == 0:
            position = chance.randrange(len(seen))
            member.tasks.pop(position).cancel()
            del seen[position]
        member.change(chance.choice("abc"), value)
        await asyncio.sleep(chance.expovariate(20))
    await asyncio.sleep(3)
    for question, results in seen:
        assert results == sorted({*results, member.values[question]})


@with_member
async def test_identical_first_reads_share_a_request_only_until_it_is_sent(member):
    first = [asyncio.ensure_future(member.polls.read("a")) for _ in range(20)]
    await asyncio.sleep(0.0005)
    await asyncio.gather(*first, member.polls.read("a"))
    assert member.reads == ["a", "a"]


@with_member
async def test_outage_reaches_all_watches_with_few_reads_although_others_keep_arriving(member):
    seen = [member.follow(str(number)) for number in range(50)]
    await asyncio.sleep(1)
    member.is_down = True
    for _ in range(16):
        member.follow("new")
        await asyncio.sleep(1)
    assert seen == [[0, ReadFailedError]] * 50
    assert len(set(member.reads)) <= 2


@with_member
async def test_query_that_raises_after_a_failed_poll_fails_alone(member):
    raising, other = member.follow("raises"), member.follow("other")
    await asyncio.sleep(1)

    async def fail_once(queries, hold_seconds):
        del member.poll

    member.poll = fail_once
    await asyncio.sleep(6)
    assert (raising, other) == ([0, QueryError], [0])


@with_member
async def test_restore_reaches_a_watch_whose_result_is_unchanged(member):
    seen = member.follow("a")
    await asyncio.sleep(1)
    member.id = "restored"
    await asyncio.sleep(5)
    assert seen == [0, WrongClusterError]


@with_member
async def test_request_for_a_single_query_ends_with_its_last_watch(member):
    member.is_one_at_a_time = lambda: True
    seen = [member.follow(question) for question in ("kept", "shared", "shared")]
    await asyncio.sleep(6)  # the second request of each query
    assert member.open == 2
    for task, open_count in zip(member.tasks[1:], (2, 1), strict=True):
        task.cancel()
        await asyncio.sleep(0.01)
        assert member.open == open_count
    member.change("kept", 1)
    await asyncio.sleep(0.01)
    assert seen[0] == [0, 1]
