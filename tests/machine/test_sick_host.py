"""A master whose exceptions a majority does not share hands over (V11). In virtual time."""

import asyncio
import errno

import pytest

from clusterconsensus import ApplyError, Refusal
from clusterconsensus.consensus.handover import CALM_TIMEOUTS
from clusterconsensus.consensus.suspicion import PROBATION_TIMEOUTS
from clusterconsensus.verification.deploys import process
from clusterconsensus.verification.deploys.deployment import Deployment
from clusterconsensus.verification.deploys.versions import SETTINGS
from tests.support.searches import how_many

TIMEOUT = SETTINGS.election_timeout_seconds
FULL = OSError(errno.ENOSPC, "No space left on device")


class Lines:
    """Counts changes. ``fault`` and ``noise`` belong to the host, not to the state."""

    def __init__(self):
        self.count = 0
        self.fault = None
        self.noise = 0

    def apply(self, change, context):
        if change == "invalid":
            raise ValueError("invalid on every member")
        if self.fault is not None:
            raise self.fault.with_traceback(None)
        self.count += 1
        return self.count + self.noise

    def snapshot(self):
        return b"%d" % self.count

    def install(self, snapshot):
        self.count = int(snapshot.read())


class Hosts(Deployment):
    """Members that run ``Lines``. The first is master when a scenario begins."""

    def __init__(self, seed=0, names="abc"):
        super().__init__(seed, names)
        self.processes = {
            name: process.Process(self.world, self.network, names, name, process.Disk(), Lines)
            for name in names
        }
        self.results = []

    def state(self, name):
        return self.processes[name].member.state

    def running(self):
        return [name for name, each in self.processes.items() if not each.ended.done()]

    def masters(self):
        return [name for name in self.running() if self.processes[name].member.is_master]

    def mandates(self, name):
        return self.status(name).elections["won"]

    def logged(self, text):
        return [line for line in self.warnings if text in line]

    async def submit(self, name="b", change="line"):
        result = await self.processes[name].run(lambda member: member.submit(change, timeout=90))
        assert isinstance(result, int | ApplyError), result
        self.results.append(result)
        return result

    async def write_for(self, seconds, pause=0.05, name="b"):
        end = self.world.now + seconds
        while self.world.now < end:
            await self.submit(name)
            await asyncio.sleep(pause)

    async def prefer(self, name):
        assert await self.processes[name].run(lambda member: member.set_priority(name, 5)) is None

    def play(self, scenario):
        async def main(_):
            await self.lead("a")
            assert await self.submit() == 1
            await asyncio.sleep(1)
            await scenario()

        self.run(main)

    async def check(self):
        """Check that the members agree, and have exactly the acknowledged changes."""
        await asyncio.sleep(5 * TIMEOUT)
        counts = [each for each in self.results if isinstance(each, int)]
        for name in self.running():
            self.state(name).fault = None
            read = self.processes[name].run(lambda member: member.read(lambda state: state.count))
            assert await read == len(counts)
        if not any(self.state(name).noise for name in self.running()):
            assert sorted(counts) == list(range(1, len(counts) + 1))


@pytest.mark.slow
@pytest.mark.parametrize("names", ["abc", pytest.param("abcde", marks=pytest.mark.slow)])
def test_master_hands_over_after_one_failed_call(names):
    hosts = Hosts(names=names)

    async def scenario():
        hosts.state("a").fault = FULL
        assert "No space left" in str(await hosts.submit())
        await asyncio.sleep(TIMEOUT)
        assert hosts.masters() not in ([], ["a"])
        assert await hosts.submit("a") == 2, "the failed call must stay without effect"

    hosts.play(scenario)
    (line,) = hosts.logged("and then hands over")
    assert "master 'a' raised OSError ([Errno 28] No space left on device)" in line
    assert len(hosts.logged("the master raised OSError")) == len(names) - 1
    assert hosts.logged("this member raised OSError")
    assert not hosts.logged("deterministic")


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("seed", range(how_many(1, 20)))
def test_master_hands_over_under_concurrent_calls(seed):
    hosts = Hosts(seed)

    async def scenario():
        writers = asyncio.gather(*(hosts.write_for(1.5, 0.01, name) for name in "abcbc"))
        await asyncio.sleep(0.2)
        hosts.state("a").fault = FULL
        await writers
        assert all(isinstance(result, int) for result in hosts.results[-50:])

    hosts.play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("install_timeouts", [0.3, 3 * CALM_TIMEOUTS])
def test_master_hands_over_although_calls_undo_each_repair(monkeypatch, install_timeouts):
    """The followers' installations take long, and never end together."""
    hosts = Hosts()

    def delay_installs(name, seconds):
        transfers = hosts.processes[name].member._driver.snapshots.transfers
        end = transfers._end_install
        monkeypatch.setattr(
            transfers,
            "_end_install",
            lambda *args: asyncio.get_running_loop().call_later(seconds, end, *args),
        )

    async def scenario():
        delay_installs("b", install_timeouts * TIMEOUT)
        delay_installs("c", install_timeouts * TIMEOUT * 1.3)
        hosts.state("a").fault = FULL
        await hosts.write_for((6 * install_timeouts + 5) * TIMEOUT, install_timeouts / 10)
        assert isinstance(hosts.results[-1], int)
        hosts.state("a").fault = None
        await asyncio.sleep(4 * install_timeouts * TIMEOUT)

    hosts.play(scenario)


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("seed", range(how_many(1, 20)))
def test_master_hands_over_once_an_absent_follower_has_returned(seed):
    hosts = Hosts(seed)

    async def scenario():
        await hosts.stop("c")
        hosts.state("a").fault = FULL
        writers = asyncio.gather(*(hosts.write_for(15 * TIMEOUT, 0.07, name) for name in "ab"))
        await asyncio.sleep(3.3 * TIMEOUT)
        assert await hosts.start("c", Lines) is None
        await writers
        assert all(isinstance(result, int) for result in hosts.results[-20:])

    hosts.play(scenario)


def test_exception_of_every_member_changes_nothing():
    hosts = Hosts()

    async def scenario():
        assert isinstance(await hosts.submit(change="invalid"), ApplyError)
        await asyncio.sleep(2 * TIMEOUT)
        assert (hosts.masters(), hosts.warnings) == (["a"], [])

    hosts.play(scenario)


@pytest.mark.slow
def test_other_results_without_an_exception_keep_the_master():
    hosts = Hosts()

    async def scenario():
        await hosts.submit(change="invalid")
        await asyncio.sleep(TIMEOUT)
        hosts.state("a").noise = 7
        await hosts.submit()
        await asyncio.sleep(2 * TIMEOUT)
        assert hosts.masters() == ["a"]

    hosts.play(scenario)
    assert hosts.logged("is probably not deterministic")
    assert not hosts.logged("ValueError")


@pytest.mark.slow
def test_followers_that_differ_from_each_other_keep_the_master():
    hosts = Hosts()

    async def scenario():
        hosts.state("a").fault = FULL
        hosts.state("b").noise = 7
        await hosts.write_for(20 * TIMEOUT, pause=3 * TIMEOUT)
        assert hosts.masters() == ["a"]
        assert not hosts.logged("hands over")

    hosts.play(scenario)


@pytest.mark.slow
def test_one_follower_is_no_majority():
    hosts = Hosts()

    async def scenario():
        await hosts.stop("c")
        hosts.state("a").fault = FULL
        await hosts.write_for(15 * TIMEOUT, pause=3 * TIMEOUT)
        assert hosts.masters() == ["a"]

    hosts.play(scenario)


@pytest.mark.slow
def test_priority_returns_only_after_a_change_and_a_probation():
    hosts = Hosts()

    async def scenario():
        await hosts.prefer("a")
        hosts.state("a").fault = FULL
        await hosts.submit()
        won = hosts.mandates("a")
        for _ in range(2):
            await asyncio.sleep((PROBATION_TIMEOUTS + 5) * TIMEOUT)
            assert isinstance(await hosts.submit(), int)
        await asyncio.sleep(3 * TIMEOUT)
        hosts.state("a").fault = None
        await hosts.submit()
        await asyncio.sleep((PROBATION_TIMEOUTS - 1) * TIMEOUT)
        assert hosts.mandates("a") == won
        await asyncio.sleep(5 * TIMEOUT)
        assert hosts.masters() == ["a"]

    hosts.play(scenario)


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("seed", range(how_many(3, 20)))
def test_sick_follower_is_not_elected_before_a_healthy_one(seed):
    hosts = Hosts(seed)

    async def scenario():
        hosts.state("c").fault = FULL
        await hosts.submit()
        await asyncio.sleep(2 * TIMEOUT)
        won = hosts.mandates("c")
        hosts.processes["a"].crash()
        assert await hosts.submit() == 3
        assert (hosts.masters(), hosts.mandates("c")) == (["b"], won)

    hosts.play(scenario)


@pytest.mark.slow
def test_suspect_member_that_is_made_master_hands_over_at_a_limited_rate():
    hosts = Hosts()

    async def scenario():
        hosts.state("a").fault = FULL
        await hosts.submit()
        await hosts.lead("a")
        await asyncio.sleep((CALM_TIMEOUTS - 3) * TIMEOUT)
        assert hosts.masters() == ["a"]
        await asyncio.sleep(4 * TIMEOUT)
        assert await hosts.submit() == 2

    hosts.play(scenario)


class Closed(Refusal):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("fault", [FULL, Closed("closed")], ids=type)
def test_fault_that_follows_the_master_causes_few_transfers(fault):
    hosts = Hosts()

    async def scenario():
        before = sum(map(hosts.mandates, "abc"))
        end = hosts.world.now + 3 * CALM_TIMEOUTS * TIMEOUT
        while hosts.world.now < end:
            for name in "abc":
                hosts.state(name).fault = fault if name in hosts.masters() else None
            await hosts.submit()
            await asyncio.sleep(TIMEOUT / 2)
        assert 2 <= sum(map(hosts.mandates, "abc")) - before <= 3 * 3

    hosts.play(scenario)
