"""``@timer``: its declaration, and its calls in simulated and real clusters."""

import asyncio
import logging
from itertools import pairwise

import msgspec
import pytest

from clusterconsensus import Machine, Participant, SettingsError, query, timer
from clusterconsensus.machine.methods.timers import timers_of
from clusterconsensus.runtime.versions.replay.fingerprint import fingerprint
from clusterconsensus.simulation import OwnWorkload, draw, run
from clusterconsensus.state import Context
from clusterconsensus.testing import with_context
from tests.machine.alarms import Alarm, read, simulated, statistics, submit, trust_calls
from tests.machine.deploys import deploy
from tests.participant import helpers
from tests.support.patience import until


@pytest.mark.essential
def test_timer_is_called_once_and_on_time_and_logs_nothing_meanwhile():
    async def scenario(cluster):
        a, b, _ = cluster.machines.values()
        await submit(b, "set", 3.03)
        before = a.participant.status().last_sequence
        await asyncio.sleep(2.9)
        assert a.participant.status().last_sequence == before
        await asyncio.sleep(2)
        [late] = await read(b, "lateness")
        assert 0 <= late <= 0.2
        assert (statistics(a).calls, statistics(a).failures, statistics(b).calls) == (1, 0, 0)

    simulated(scenario)


@pytest.mark.essential
@pytest.mark.parametrize("victims", ["a", "abc"])
def test_timer_survives_a_failover_and_a_power_failure(victims):
    async def scenario(cluster):
        await submit(cluster.machines["a"], "set", 2)
        for name in victims:
            cluster.machines[name].crash()
        await asyncio.sleep(4)
        for name in victims:
            cluster.machines[name].start()
        await asyncio.sleep(5)
        [late] = await read(cluster.machines["b"], "lateness")
        assert late >= 0

    simulated(scenario)


@pytest.mark.slow
def test_master_with_a_fast_clock_makes_no_early_call():
    async def scenario(cluster):
        master = cluster.machines["a"]
        await submit(master, "set", 4)
        master.wall_skew = 3600
        await asyncio.sleep(3.5)
        assert statistics(master).calls == 0
        await asyncio.sleep(1.5)
        assert len(await read(master, "lateness")) == 1

    simulated(scenario)


class KeepingAlarm(Alarm, atomic_since=None):
    """Keeps the times of its failed calls."""


@pytest.mark.slow
@pytest.mark.parametrize("state", [Alarm, KeepingAlarm])
@pytest.mark.parametrize(
    ("fault", "text"),
    [
        ("body", "in the body"),
        ("condition", "in the condition"),
        ("query", "in a query"),
    ],
)
def test_failing_timer_backs_off_warns_and_recovers(state, fault, text, caplog):
    async def scenario(cluster):
        master = cluster.machines["a"]
        await submit(master, "set", 0, fault)
        await asyncio.sleep(70)
        assert 10 <= statistics(master).failures <= 13
        assert statistics(master).backoff_seconds == 10
        rung_at = await read(master, "rung_at")
        pauses = [after - before for before, after in pairwise(rung_at)]
        assert all(0.2 <= each <= 10.3 for each in pauses)
        assert bool(rung_at) == bool(pauses) == (fault == "body" and state is KeepingAlarm)
        await submit(master, "set", 0.5)
        await asyncio.sleep(1)
        assert statistics(master).backoff_seconds == 0
        [late] = await read(master, "lateness")
        assert late <= 0.2

    with caplog.at_level(logging.WARNING, "clusterconsensus"):
        simulated(scenario, state, names="a")
    warnings = [each for each in caplog.messages if "the timer ring failed" in each]
    assert len(warnings) == 2
    assert text in warnings[0]


@pytest.mark.slow
def test_timer_whose_work_keeps_arriving_does_not_back_off(monkeypatch):
    trust_calls(monkeypatch, 0)

    async def scenario(cluster):
        master = cluster.machines["a"]
        while statistics(master).calls < 3:
            await asyncio.gather(submit(master, "set", -100), submit(master, "set", -100))
        assert statistics(master).failures == 0

    simulated(scenario, names="a")


def test_timer_that_stayed_due_fails_no_more_once_a_call_clears_it(monkeypatch):
    trust_calls(monkeypatch, 0)

    async def scenario(cluster):
        master = cluster.machines["a"]
        await submit(master, "set", 0, "stays")
        assert await cluster.until(lambda: statistics(master).failures, 1)
        await submit(master, "set", 0)
        await asyncio.sleep(1)
        assert (statistics(master).calls, statistics(master).failures) == (2, 1)
        cluster.runs_timers = False
        await submit(master, "set", 0)
        await asyncio.sleep(1)
        assert statistics(master).calls == 2

    simulated(scenario, names="a")


@pytest.mark.essential
def test_body_runs_only_while_its_condition_holds():
    alarm = Alarm()
    with_context(alarm.set, time=100)(10)
    for time in (109, 110, 111):
        with_context(alarm.ring, time=time)()
    assert alarm.rung_at == [110]


def test_call_that_is_not_due_returns_none_whatever_the_annotation(tmp_path):
    class Counting(Alarm):
        @timer(when=Alarm.is_due)
        def ring(self) -> int:
            return 1

    async def main():
        async with helpers.cluster(tmp_path, "a", state=Counting()) as members:
            assert await members["a"].call(Counting.ring) is None
            await members["a"].call(Counting.set, 0)
            assert await members["a"].call(Counting.ring) == 1

    helpers.run(main())


def test_subclass_may_override_the_condition():
    class Muted(Alarm):
        def is_due(self, now):
            return False

    async def scenario(cluster):
        master = cluster.machines["a"]
        await submit(master, "set", 0)
        await submit(master, "ring")
        await asyncio.sleep(1)
        assert (statistics(master).calls, await read(master, "rung_at")) == (0, [])

    simulated(scenario, Muted, "a")


def test_function_is_not_mistaken_for_a_method_of_its_name():
    def is_due(self, now):
        return True

    class Eager(Alarm):
        @timer(when=is_due)
        def ring(self):
            self.fault = "rung"

    eager = Eager()
    with_context(eager.ring)()
    assert eager.fault == "rung"


async def asynchronous(self): ...


def _private(self): ...


@pytest.mark.parametrize(
    ("options", "method", "text"),
    [
        ({"when": 5}, None, "must be a plain method"),
        ({"when": lambda self: True}, None, r"must take \(self, now\)"),
        ({"when": Alarm.is_due, "since_version": 0}, None, "positive integer"),
        ({"when": Alarm.is_due}, lambda self, seat: None, r"must take \(self\)"),
        ({"when": Alarm.is_due}, asynchronous, "without 'async'"),
        ({"when": Alarm.is_due}, _private, "must be public"),
    ],
)
def test_invalid_declaration_is_refused(options, method, text):
    with pytest.raises(TypeError, match=text):
        timer(**options)(method)


class Overridden(Alarm):
    def ring(self): ...


class Premature(Alarm):
    @timer(when=Alarm.is_due, since_version=2)
    def ring(self): ...


class Queried(Alarm):
    @query
    @timer(when=Alarm.is_due)
    def ring(self): ...


class Custom(helpers.Book):
    @timer(when=Alarm.is_due)
    def ring(self): ...


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (Overridden, "must have @timer too"),
        (Premature, "raise the version"),
        (Queried, "remove its @query"),
        (Custom, "must inherit from Machine"),
    ],
)
def test_timer_that_could_never_run_is_refused(kind, text, tmp_path):
    members = {"a": "127.0.0.1:0"}
    with pytest.raises(SettingsError, match=text):
        Participant(cluster="c", member="a", members=members, state=kind(), directory=tmp_path)


def test_fingerprint_follows_the_body_and_the_condition_but_not_the_calls():
    def made(limit, step):
        class Counter(Machine):
            count: int = 0

            @timer(when=lambda self, now: self.count < limit)
            def rise(self):
                self.count += step

        return Counter

    kind = made(5, 1)
    before = fingerprint(kind())
    with_context(kind().rise)()
    assert fingerprint(kind()) == before == fingerprint(made(5, 1)())
    assert before not in (fingerprint(made(6, 1)()), fingerprint(made(5, 2)()))


@pytest.mark.essential
def test_new_timer_waits_until_its_version_is_in_force(tmp_path):
    class Old(Machine):
        count: int = 1

    class New(Machine, version=2):
        count: int = 1

        @timer(when=lambda self, now: self.count, since_version=2)
        def clear(self) -> None:
            self.count = 0

    checks = []

    async def main():
        async with helpers.cluster(tmp_path) as members:
            await members.form("a", state=Old())
            await members.start("b", state=Old())
            await members["a"].add_participant(members.member("b"))
            await deploy(members, "a", New())
            await members["a"].transfer_master("a")
            for _ in range(6):  # three ticks, in which nothing may happen
                await asyncio.sleep(0.05)
                checks.append(members["a"].status().timers["clear"].calls)
            await deploy(members, "b", New())
            await until(lambda: members["a"].state.count == members["b"].state.count == 0)
            assert [each.status().divergences for each in members.running.values()] == [0, 0]

    helpers.run(main())
    assert not any(checks)


def any_alarm(rng):
    return ["set", [rng.random() / 10], {}]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_simulated_trial_ends_although_a_timer_is_always_due_again(seed):
    rings = []

    class Ticking(Alarm):
        @timer(when=Alarm.is_due)
        def ring(self):
            rings.append(None)
            self.due_at = self.context.time + 0.01

    plan = msgspec.structs.replace(draw(seed), seconds=3.0)
    assert run(plan, workload=OwnWorkload(Ticking, any_alarm)).violation is None
    assert rings


@pytest.mark.slow
def test_simulator_finds_a_nondeterministic_timer():
    noise = iter(range(10**9))

    class Noisy(Alarm):
        @timer(when=Alarm.is_due)
        def ring(self):
            self.due_at = self.context.time + 0.01
            self.lateness = [float(next(noise))]

    plan = msgspec.structs.replace(draw(1), seconds=3.0)
    assert run(plan, workload=OwnWorkload(Noisy, any_alarm)).violation is not None


@pytest.mark.essential
def test_edited_condition_gets_the_version_in_force_during_a_deploy(tmp_path, caplog):
    seen = set()

    class Old(Machine):
        count: int = 1

        @timer(when=lambda self, now: False)
        def clear(self) -> None:
            self.count = 0

    class Edited(Machine, version=2):
        count: int = 1

        def is_due(self, now):
            seen.add((self.context.version, self.context.time == now))
            return self.context.version >= 2 and self.count

        @timer(when=is_due)
        def clear(self) -> None:
            self.count = 0

    async def main():
        async with helpers.cluster(tmp_path) as members:
            await members.form("a", state=Old())
            await members.start("b", state=Old())
            await members["a"].add_participant(members.member("b"))
            await deploy(members, "a", Edited())
            await members["a"].transfer_master("a")
            await until(lambda: seen)
            assert seen == {(1, True)}
            with pytest.raises(AttributeError, match="exists only while a call is applied"):
                await members["a"].read(lambda state: state.context)
            await deploy(members, "b", Edited())
            await until(lambda: members["a"].state.count == members["b"].state.count == 0)
            assert seen == {(1, True), (2, True)}

    helpers.run(main())
    assert not [each for each in caplog.messages if "timer" in each or ".context" in each]


def test_check_of_a_condition_keeps_the_context_of_the_last_call():
    alarm = Alarm()
    alarm.apply(["set", [10], {}], Context(7, 0, 100.0, 0))
    [found] = timers_of(alarm)
    assert found.is_due(alarm, 110.0, 1)
    assert (alarm.context.sequence, alarm.context.time) == (7, 100.0)
