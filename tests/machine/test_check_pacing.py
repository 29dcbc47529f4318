"""Checks of reads leave the event loop time to run, and still find changes."""

import asyncio
import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import msgspec
import pytest

from clusterconsensus import InvalidChangeError, Machine, ParticipantClosedError, ReadFailedError
from clusterconsensus.machine.protection import ownership
from clusterconsensus.machine.protection.check_pacer import CheckPacer
from tests.participant.helpers import STEADY, cluster, run

CHECK_SECONDS = 0.1
ITEMS = 3_000


class Shelf(Machine):
    large: list[int] = list(range(ITEMS))  # noqa: RUF012
    small: list[int] = []  # noqa: RUF012


def distinct(body, count=12):
    return [eval(f"lambda shelf: {body.format(number)}") for number in range(count)]


class Checks:
    """A clock on which each full check takes ``seconds``, and a count of those checks."""

    def __init__(self, monkeypatch):
        self.now = 0.0
        self.seconds = CHECK_SECONDS
        self.full = 0
        self._copy = ownership.ShallowCopy
        monkeypatch.setattr(ownership, "ShallowCopy", self._counted)
        monkeypatch.setattr(ownership, "thread_time", lambda: self.now)
        monkeypatch.setattr(ownership, "CheckPacer", lambda _: CheckPacer(lambda: self.now))
        monkeypatch.setattr("clusterconsensus.machine.protection.time_budget.BURST_SECONDS", 0)
        monkeypatch.setattr("clusterconsensus.machine.protection.time_budget.monotonic", lambda: 0)

    def _counted(self, machine, *, is_brief):
        if not is_brief:
            self.full += 1
            self.now += self.seconds
        return self._copy(machine, is_brief=is_brief)


@pytest.fixture
def checks(monkeypatch):
    return Checks(monkeypatch)


@pytest.fixture
def with_member(tmp_path):
    async def main(test):
        settings = msgspec.structs.replace(STEADY, lease_reads=True)
        async with cluster(tmp_path, "a", state=Shelf(), settings=settings) as held:
            await test(held["a"])
            assert len(held["a"].state.large) == ITEMS

    return lambda test: run(main(test))


async def read_in_turns(member, checks, queries, **options):
    """Return the outcomes of concurrent reads, of which the loop must check one at a time."""
    checks.seconds = 0.011
    reads = [member.read(query, **options) for query in queries]
    outcomes = asyncio.gather(*reads, return_exceptions=True)
    counts = [checks.full]
    while not outcomes.done():
        await asyncio.sleep(0.002)
        counts.append(checks.full)
        checks.now += checks.seconds
    assert max(after - before for before, after in itertools.pairwise(counts)) == 1
    return outcomes.result()


@pytest.mark.parametrize("consistency", ["linearizable", "lease", "local"])
def test_first_reads_are_checked_in_turns_and_once_each(with_member, checks, consistency):
    async def test(member):
        queries = distinct("shelf.large[{}]") * 10
        found = await read_in_turns(member, checks, queries, consistency=consistency)
        assert (found, checks.full) == (list(range(12)) * 10, 12)

    with_member(test)


def test_new_and_caught_reads_that_wait_are_checked_in_full(with_member, checks):
    async def test(member):
        found = await read_in_turns(member, checks, distinct("shelf.large.pop()", 4) * 3)
        assert set(map(type, found)) == {InvalidChangeError}

    with_member(test)


def test_without_time_only_a_caught_read_times_out(with_member, checks):
    async def test(member):
        [caught] = distinct("shelf.large.pop()", 1)
        with pytest.raises(InvalidChangeError):
            await member.read(caught)
        with pytest.raises(ReadFailedError, match="has tried to change the state"):
            await member.read(caught, consistency="local", timeout=0.01)
        for query in distinct("shelf.large[7]", 3):
            assert await member.read(query, consistency="local", timeout=0.01) == 7
        assert checks.full == 2

    with_member(test)


def test_slow_confirmation_counts_towards_the_wait_for_a_check(with_member, checks, monkeypatch):
    async def test(member):
        first, second = distinct("shelf.large[{}]", 2)
        await member.read(first)
        await asyncio.sleep(0)  # the next query may then begin a time slice
        driver = member._serving()
        with monkeypatch.context() as patch:

            async def confirm_late(timeout):
                confirmed_at = driver.clock() + 0.9 * timeout
                patch.setattr(driver, "clock", lambda: confirmed_at)

            patch.setattr(driver.reads, "read", confirm_late)
            with closing(member.read(second, timeout=10)) as read, pytest.raises(StopIteration):
                read.send(None)  # it returns without another wait

    with_member(test)


@pytest.mark.slow
def test_many_waiting_reads_delay_no_checked_one_and_end_if_cancelled_or_closed(
    with_member, checks
):
    async def test(member):
        checked, new = distinct("shelf.large[{}]", 2)
        await member.read(checked)
        patient = {"consistency": "local", "timeout": 3600}
        reads = [asyncio.ensure_future(member.read(new, **patient)) for _ in range(1000)]
        await asyncio.sleep(0)
        assert await member.read(checked) == 0
        assert all(read.cancel() for read in reads[:500])
        await member.aclose()
        outcomes = await asyncio.gather(*reads, return_exceptions=True)
        expected = [asyncio.CancelledError] * 500 + [ParticipantClosedError] * 500
        assert (list(map(type, outcomes)), checks.full) == (expected, 1)

    with_member(test)


@pytest.fixture
def overdrawn(checks):
    """The owner of a machine, right after twelve first calls that could not wait."""
    shelf = Shelf()
    owner = ownership.Ownership(shelf)
    for query in distinct("shelf.large[{}]"):
        owner.run_query(query)
    assert checks.full == 2
    yield owner
    owner.release()


def test_direct_call_without_time_is_checked_briefly_and_in_full_once_caught(overdrawn, checks):
    [query] = distinct("shelf.small.append(1)", 1)
    for full in (2, 3):
        with pytest.raises(InvalidChangeError):
            overdrawn.run_query(query)
        assert checks.full == full


def test_direct_call_gets_its_full_check_after_a_complete_rest(overdrawn, checks):
    [query] = distinct("shelf.large[0]", 1)
    for full in (2, 2, 3, 3):
        overdrawn.run_query(query)
        assert checks.full == full
        checks.now += CHECK_SECONDS


def test_call_in_another_thread_is_checked_in_full(overdrawn):
    with ThreadPoolExecutor(1) as pool, pytest.raises(InvalidChangeError):
        pool.submit(overdrawn.run_query, lambda shelf: shelf.large.pop()).result()


def test_virtual_clock_owes_no_rest():
    pacer = CheckPacer(lambda: 0.0)
    with pacer:
        pacer.charge(CHECK_SECONDS)
    assert not pacer.rest_seconds()
