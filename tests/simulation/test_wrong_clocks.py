"""Wrong wall clocks on simulated members: what they do to replicated time, and what is reported."""

import asyncio
import functools
import inspect
import logging

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from clusterconsensus import MembershipError, Settings
from clusterconsensus.monitoring.health import findings
from clusterconsensus.monitoring.prometheus import ParticipantCollector
from clusterconsensus.simulation import Cluster, World
from clusterconsensus.simulation.machine import WALL_START
from tests.monitoring.alerts import Alerts

DAY = 86_400
YEAR = 365 * DAY


class Clock:
    def apply(self, change, context):
        return context.time

    def snapshot(self):
        return b""

    def install(self, snapshot):
        pass


class Clocks:
    """A simulated cluster whose first member is master."""

    def __init__(self):
        self.cluster = Cluster(World(1), Clock, Settings(segment_bytes=65_536))
        self.machines = self.cluster.machines

    async def skew(self, **skews):
        for name, seconds in skews.items():
            self.machines[name].wall_skew = seconds
        await asyncio.sleep(6)

    async def restart(self, names, after=0):
        for machine in self.cluster.up:
            machine.crash()
        await asyncio.sleep(after)
        for name in names:
            self.machines[name].start()
        await asyncio.sleep(5)

    async def error(self):
        """Write, and return how far the entry's time is from the true time."""
        time = await self.cluster.masters[0].ask(lambda participant: participant.submit("x"))
        return time - WALL_START - self.cluster.world.now

    async def reset(self, name):
        await self.machines[name].ask(lambda participant: participant.reset_clock())

    def problems(self):
        found = findings(self.cluster.masters[0].participant.status())
        return [finding.text for finding in found if "clock" in finding.text]


def on(names):
    """Make a test of ``async def test(clocks, ...)``, which runs on these members."""

    def decorate(test):
        @functools.wraps(test)
        def wrapper(**arguments):
            clocks = Clocks()

            async def main():
                await clocks.cluster.found(names)
                await test(clocks, **arguments)

            clocks.cluster.run(main())

        wrapper.__signature__ = inspect.signature(functools.partial(test, None))
        return wrapper

    return decorate


@pytest.mark.parametrize("is_degraded", [False, True])
@pytest.mark.parametrize("wrong", "ab")
@on("abc")
async def test_one_stepped_clock_is_ignored_and_reported(clocks, wrong, is_degraded):
    if is_degraded:
        clocks.machines["c"].kill()
    for seconds, how in ((YEAR + 60, "ahead of"), (-YEAR - 60, "behind")):
        clocks.machines[wrong].wall_skew = seconds
        assert abs(await clocks.error()) < 0.1
        await asyncio.sleep(3)
        assert abs(await clocks.error()) < 0.1
        assert clocks.problems() == [
            f"the clock of {wrong} is 365 d {how} the replicated clock: synchronize the clocks"
        ]


@pytest.mark.parametrize(
    ("up", "seconds"), [("abc", 0), ("abc", YEAR), ("abc", -YEAR), ("ab", 0), ("ab", YEAR)]
)
@on("abc")
async def test_time_is_right_after_a_month_without_power(clocks, up, seconds):
    clocks.machines["a"].wall_skew = seconds
    await clocks.restart(up, after=30 * DAY)
    assert abs(await clocks.error()) < 0.1


@pytest.mark.slow
@on("abc")
async def test_lost_month_returns_with_a_majority_of_right_clocks(clocks):
    clocks.machines["a"].wall_skew = -YEAR
    await clocks.restart("ab", after=30 * DAY)
    assert await clocks.error() == pytest.approx(-30 * DAY, abs=60)
    assert len(clocks.problems()) == 2
    clocks.machines["c"].start()
    await asyncio.sleep(2)
    assert abs(await clocks.error()) < 0.1


@pytest.mark.parametrize("wrong", "abc")
def test_cluster_that_forms_with_one_clock_ahead_has_the_right_time(wrong):
    clocks = Clocks()
    clocks.cluster.members = {name: name for name in "abc"}

    async def main():
        for name in "abc":
            clocks.cluster.add_machine(name).wall_skew = YEAR * (name == wrong)
        await clocks.restart("abc")
        assert abs(await clocks.error()) < 0.1

    clocks.cluster.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("is_saved", [False, True])
@on("abc")
async def test_reset_undoes_the_jump_of_a_majority_also_on_an_absent_member(clocks, is_saved):
    await clocks.skew(a=YEAR + 60, b=YEAR + 60)
    assert await clocks.error() > YEAR
    await clocks.machines["a"].ask(lambda participant: participant.snapshot())
    clocks.machines["c"].kill()
    await clocks.skew(a=0)
    with pytest.raises(MembershipError, match="no majority of the voters' clocks agrees"):
        await clocks.reset("b")
    await clocks.skew(b=0)
    [problem] = clocks.problems()
    assert problem.startswith("the replicated clock is 365 d ahead")
    assert "master reset-clock" in problem

    await asyncio.gather(*(clocks.reset("b") for _ in range(5)))
    assert not clocks.problems()
    assert clocks.machines["a"].participant.status().replicated_time < WALL_START + 100
    if is_saved:
        await clocks.machines["a"].ask(lambda participant: participant.snapshot())
    await asyncio.sleep(1)
    for names in ("ab", "bc"):
        await clocks.restart(names)
        assert abs(await clocks.error()) < 0.1


@on("a")
async def test_reset_of_a_right_clock_writes_nothing(clocks):
    await clocks.error()
    before = clocks.machines["a"].participant.status().last_sequence
    await clocks.reset("a")
    assert clocks.machines["a"].participant.status().last_sequence == before


@on("ab")
async def test_reset_is_refused_below_its_feature_level(clocks, monkeypatch):
    monkeypatch.setattr("clusterconsensus.consensus.membership.RESET_LEVEL", 1000)
    await asyncio.sleep(1)
    with pytest.raises(MembershipError, match="needs feature level"):
        await clocks.reset("a")


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [90, -90])
@on("abc")
async def test_skew_is_logged_and_raises_the_alert_until_it_ends(clocks, caplog, seconds):
    def alerts():
        registry, model = CollectorRegistry(), Alerts()
        registry.register(ParticipantCollector(clocks.machines["a"].participant))
        model.take(0.0, [generate_latest(registry).decode()])
        return {name for name, _ in model.pending}

    caplog.set_level(logging.WARNING, "clusterconsensus")
    await clocks.skew(b=seconds)
    assert alerts() == {"ClockSkew"}
    assert "the clock of b is 1 min" in caplog.messages[-1]
    await clocks.skew(b=0)
    assert not alerts()
    assert "agree with the replicated clock" in caplog.messages[-1]


@on("abc")
async def test_reset_does_not_trust_a_clock_that_no_other_confirms(clocks):
    await clocks.skew(b=-DAY, c=-YEAR)
    with pytest.raises(MembershipError, match="no majority of the voters' clocks agrees"):
        await clocks.reset("a")
    assert abs(await clocks.error()) < 10


@pytest.mark.parametrize("seconds", [60, YEAR, 50 * YEAR])
@on("a")
async def test_start_under_a_clock_ahead_does_not_slow_down_later_starts(clocks, seconds):
    machine = clocks.machines["a"]
    for skew in (seconds, 0):
        machine.wall_skew = skew
        await clocks.restart("a")
        before = machine.participant.status().last_sequence
        await clocks.error()
    round_trips = machine.participant.status().last_sequence - before
    assert round_trips <= 10 + seconds / (3 * YEAR)
